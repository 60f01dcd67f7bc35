//! Replays the corpus of the fuzz target (`fuzz/`), along with random mutations of each input. This is a
//! separate test binary, so that its peak memory shows whether an unverified length caused an allocation.

mod common;

use std::path::{Path, PathBuf};

use common::format::{self, Group, Marker};
use common::*;

fn corpus() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz/corpus/open")
}

fn inputs() -> Vec<(String, Vec<u8>)> {
    let mut found: Vec<_> = std::fs::read_dir(corpus())
        .unwrap()
        .map(|file| file.unwrap().path())
        .map(|path| (path.file_name().unwrap().to_str().unwrap().to_owned(), std::fs::read(&path).unwrap()))
        .collect();
    found.sort();
    found
}

/// Writes seed inputs of each kind for the fuzzer.
#[test]
#[ignore = "writes the first inputs of the corpus"]
fn write_seeds() {
    let unsealed = |bytes: Vec<u8>| bytes[4..].to_vec();
    let all = Group {
        id: 1,
        create: true,
        hard_state: Some((3, Some((2, 1)))),
        truncate_from: Some(3),
        commit: Some(2),
        entries: Some((3, vec![1, 2, 3])),
    };
    let mut note = vec![0, 2, 3, 0, 0, 0];
    note.extend(b"key\x05\0\0\0value");
    let mut written = Vec::new();
    snapshots(&mut written);
    let pairs = format::cold_base(7, 3);
    let seeds: Vec<(u8, &str, Vec<u8>)> = vec![
        (0, "header", unsealed(format::header(1, 1, 2))),
        (1, "marker", unsealed(Marker::new(7).bytes())),
        (1, "marker-1", unsealed(Marker { format: 1, ..Marker::new(7) }.bytes())),
        (2, "group", format::batch(&[all])),
        (2, "note", note),
        (2, "snapshot", written),
        (
            3,
            "records",
            [format::record(1, 1, &format::batch(&[])), format::record(1, 2, &format::batch(&[]))].concat(),
        ),
        (3, "claims", format::record_claiming(1, 1, b"\0", u32::MAX)),
        (4, "meta", unsealed(format::cold_meta(0, (1, None), (0, 0), (2, 1)))),
        (5, "entry", format::cold_entry(&format::entry(1, 1, 1, b"data"))),
        (6, "tombstone", [&[8, b't'][..], &[0; 7], &[9], &format::sealed(&[1; 24])].concat()),
        (7, "cold", format::cold_tier(pairs)),
        (8, "segment", unsealed(format::segment(1, 7, 1, &[]))[..36].to_vec()),
    ];
    std::fs::create_dir_all(corpus()).unwrap();
    for (kind, name, bytes) in seeds {
        std::fs::write(corpus().join(name), [&[kind][..], &bytes].concat()).unwrap();
    }
}

/// Encodes a batch that installs a snapshot, compacts and destroys a group. The snapshots include configurations.
fn snapshots(out: &mut Vec<u8>) {
    let snapshot = |out: &mut Vec<u8>, index: u64| {
        out.extend(index.to_le_bytes());
        out.extend(1u64.to_le_bytes());
        out.extend(1000u64.to_le_bytes());
        out.push(0);
        for count in [2u16, 0, 1, 0] {
            out.extend(count.to_le_bytes());
            for n in 0..u64::from(count) {
                out.extend(n.to_le_bytes());
                out.extend(1u64.to_le_bytes());
            }
        }
    };
    out.extend([0, 1]);
    out.extend(1u64.to_le_bytes());
    out.push(0x04 | 0x40 | 0x80);
    snapshot(out, 5);
    snapshot(out, 9);
}

#[test]
fn no_input_panics_or_allocates_a_declared_size() {
    let inputs = inputs();
    assert!(inputs.len() >= 13, "{} inputs", inputs.len());
    hostile::exercise(&inputs[0].1);
    let memory = pontoon_testing::PeakMemory::start();
    let mut random = Random(1);
    let (mut opened, mut runs) = (0, 0);
    // Keep the total number of mutations constant as the corpus grows.
    let changes = (1500 / inputs.len()).max(1);
    for (name, bytes) in &inputs {
        for n in 0..=changes {
            let mut bytes = bytes.clone();
            for _ in 0..if n == 0 { 0 } else { random.between(1, 4) } {
                // Do not mutate the first byte, which selects the part of the data directory that the input
                // replaces.
                let Some(last) = bytes.len().checked_sub(2) else { break };
                let at = 1 + random.between(0, last as u64) as usize;
                match random.between(0, 4) {
                    0 => bytes[at] ^= 1 << random.between(0, 7),
                    1 => bytes[at] = [0, 1, 0x7f, 0x80, 0xff][random.between(0, 4) as usize],
                    2 => bytes.truncate(at),
                    3 => bytes.insert(at, random.next_u64() as u8),
                    // Simulate a length field with the maximum value.
                    _ => bytes[at..].iter_mut().take(4).for_each(|b| *b = 0xff),
                }
            }
            runs += 1;
            opened += u64::from(hostile::exercise(&bytes));
            // Check the peak memory: a decoder that trusted a corrupt length field would allocate up to 4
            // GiB.
            let grown = memory.growth_bytes();
            assert!(grown < 256 << 20, "{name}: {grown} bytes of memory were taken");
        }
    }
    eprintln!("{runs} inputs, {opened} opened, {} bytes of memory more", memory.growth_bytes());
    assert!(opened > 10 && opened < runs);
}
