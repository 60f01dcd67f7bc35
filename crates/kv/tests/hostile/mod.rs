//! Opens an engine whose manifest or pages are corrupt, but have valid checksums, so that the corruption reaches the
//! parsers. Shared by the seeded test `fuzz.rs` and the fuzz target `engine`.

use std::fs;
use std::path::Path;

use pontoon_kv::{Engine, EngineOptions};

/// The bytes of input for one edit: its kind, a position and a value.
pub(crate) const EDIT_BYTES: usize = 3;

const TABLES: usize = 7;

fn varints(numbers: &[u64]) -> Vec<u8> {
    let mut out = Vec::new();
    for &(mut n) in numbers {
        while n >= 0x80 {
            out.push(n as u8 | 0x80);
            n >>= 7;
        }
        out.push(n as u8);
    }
    out
}

/// Encodes a page without its children, after the byte that marks it as uncompressed.
fn page(height: u8, records: &[(&[u8], &[u8])]) -> Vec<u8> {
    let mut out = vec![0, height, records.len() as u8];
    for (key, value) in records {
        out.extend([&varints(&[key.len() as u64, value.len() as u64])[..], key, value].concat());
    }
    out
}

fn compressed(page: &[u8]) -> Vec<u8> {
    [&[1][..], &lz4_flex::block::compress_prepend_size(&page[1..])].concat()
}

fn edited(mut bytes: Vec<u8>, edits: &[u8]) -> Vec<u8> {
    for edit in edits.as_chunks::<EDIT_BYTES>().0 {
        if bytes.is_empty() {
            break;
        }
        let (at, value) = (usize::from(edit[1]) % bytes.len(), edit[2]);
        match edit[0] % 8 {
            0 => bytes.truncate(at),
            1 => bytes.insert(at, value),
            2 => _ = bytes.remove(at),
            3 => _ = bytes.splice(at..=at, varints(&[u64::MAX >> (value % 64)])),
            4 => _ = bytes.splice(at..=at, varints(&[u64::MAX])),
            5 => bytes[at] ^= 1 << (value % 8),
            _ => bytes[at] = value,
        }
    }
    bytes
}

/// Writes a database whose table of metadata has a branch, a plain leaf and a compressed leaf. The first byte of `input`
/// selects one of these or the manifest, and the rest is a list of edits to it.
fn write(dir: &Path, input: &[u8]) {
    let (part, edits) = input.split_first().map_or((0, input), |(part, edits)| (part % 4, edits));
    let corrupt = |number, bytes| if number == part { edited(bytes, edits) } else { bytes };
    let mut segment = Vec::new();
    let mut store = |page: Vec<u8>, records: u64, bytes: u64, below: u64| {
        let (offset, len) = (segment.len() as u64, page.len() as u64);
        segment.extend_from_slice(&page);
        (varints(&[1, offset, len, crc32c::crc32c(&page).into(), records, bytes, len + below]), len)
    };
    // The metadata of two live keyspaces: the format, the state, and six numbers that begin with the group.
    let key = |slot: u64| [&b"s"[..], &slot.to_be_bytes()].concat();
    let leaf = |slot: u8| page(0, &[(&key(slot.into()), &[&[1, 1, slot][..], &[0; 47]].concat())]);
    let (left, left_len) = store(corrupt(0, leaf(1)), 1, 59, 0);
    let (right, right_len) = store(corrupt(1, compressed(&leaf(2))), 1, 59, 0);
    let branch = [page(1, &[(b"", b""), (&key(2), b"")]), left, right].concat();
    let mut roots = store(corrupt(2, branch), 2, 118, left_len + right_len).0;
    (1..TABLES).for_each(|_| roots.extend(store(page(0, &[]), 0, 0, 0).0));
    let len = segment.len() as u64;
    let mut manifest = corrupt(3, [&b"PNMF\x01\x02"[..], &roots, &varints(&[1, 1, len, len])].concat());
    manifest.extend(crc32c::crc32c(&manifest).to_le_bytes());

    let version = "pontoon tables 2";
    let marker = format!("{version}\n{:08x}\n", crc32c::crc32c(version.as_bytes()));
    fs::create_dir(dir.join("segments")).expect("a directory");
    let files = [
        ("TABLES", marker.into_bytes()),
        ("version", version.into()),
        ("MANIFEST", manifest),
        ("segments/00000001.seg", segment),
    ];
    files.iter().for_each(|(name, bytes)| fs::write(dir.join(name), bytes).expect("a file"));
}

/// Returns whether the engine opened and listed both keyspaces. It must not panic.
pub(crate) fn exercise(input: &[u8]) -> bool {
    let dir = tempfile::tempdir().expect("a directory");
    write(dir.path(), input);
    let Ok(engine) = Engine::open(dir.path(), &EngineOptions::default()) else { return false };
    let usage = engine.disk_usage();
    assert!(usage.physical_bytes < 16 << 20, "{usage:?}");
    engine.groups().is_ok_and(|groups| groups.len() == 2)
}
