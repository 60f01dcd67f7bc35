//! Searches files and objects for a marker as an attacker with every remaining key would, without the product's readers.

use std::path::{Path, PathBuf};

use pontoon_harness::files;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};

const SEALED: &[u8] = b"PNSEAL\x01\0";
const COMPRESSED: &[u8] = b"PNLZ4\x01\0\0";
/// The length of a ciphertext's header, which ends with a salt of 32 bytes.
const HEADER_BYTES: usize = 48;
const CHUNK_BYTES: usize = 64 << 10;

fn positions(bytes: &[u8], needle: &[u8]) -> Vec<usize> {
    memchr::memmem::find_iter(bytes, needle).collect()
}

/// Decrypts the bytes after a header, whichever key that names and wherever the ciphertext ends. GCM is a stream cipher, so
/// encrypting with the same nonce decrypts without checking a tag.
fn decrypt(sealed: &[u8], key: &[u8]) -> Vec<u8> {
    let secret = Salt::new(HKDF_SHA256, &sealed[HEADER_BYTES - 32..HEADER_BYTES]).extract(key);
    let key =
        LessSafeKey::new(UnboundKey::from(secret.expand(&[b"pontoon object"], &AES_256_GCM).expect("a key")));
    let (mut plain, mut last_chunk) = (sealed[HEADER_BYTES..].to_vec(), [0; 12]);
    last_chunk[8] = 1;
    let _tag =
        key.seal_in_place_separate_tag(Nonce::assume_unique_for_key(last_chunk), Aad::empty(), &mut plain);
    plain
}

fn decompress(compressed: &[u8]) -> Option<Vec<u8>> {
    let length = |at: usize| Some(u32::from_le_bytes(compressed.get(at..at + 4)?.try_into().ok()?) as usize);
    let start = COMPRESSED.len() + 8;
    lz4_flex::block::decompress(compressed.get(start..start + length(start - 8)?)?, length(start - 4)?).ok()
}

fn reveals(bytes: &[u8], keys: &[Vec<u8>], marker: &str) -> bool {
    let decrypted = positions(bytes, SEALED)
        .into_iter()
        .flat_map(|at| keys.iter().map(move |key| decrypt(&bytes[at..], key)));
    let decompressed = positions(bytes, COMPRESSED).into_iter().filter_map(|at| decompress(&bytes[at..]));
    !positions(bytes, marker.as_bytes()).is_empty()
        || decrypted.chain(decompressed).any(|inner| reveals(&inner, keys, marker))
}

/// Returns the objects below `bucket` that reveal `marker` to `master_key`, or to any data key that it unwraps.
pub(super) fn objects_with(bucket: &Path, master_key: &[u8], marker: &str) -> Vec<PathBuf> {
    let read = |path: PathBuf| Some((std::fs::read(&path).ok()?, path));
    let unwrap = |(wrapped, _): (Vec<u8>, _)| decrypt(&wrapped, master_key)[..32].to_vec();
    let mut keys: Vec<_> = files(bucket, "/keys/").into_iter().filter_map(read).map(unwrap).collect();
    keys.push(master_key.to_vec());
    let objects = files(bucket, "").into_iter().filter_map(read);
    let objects =
        objects.inspect(|(bytes, path)| assert!(bytes.len() < CHUNK_BYTES, "{path:?} has several chunks"));
    objects.filter(|(bytes, _)| reveals(bytes, &keys, marker)).map(|(_, path)| path).collect()
}

/// Returns the files below `directory` that have `marker`. A marker of random characters is a literal in a compressed block too.
pub(super) fn files_with(directory: &Path, marker: &str) -> Vec<PathBuf> {
    let has_marker = |path: &PathBuf| {
        std::fs::read(path).is_ok_and(|bytes| !positions(&bytes, marker.as_bytes()).is_empty())
    };
    files(directory, "").into_iter().filter(has_marker).collect()
}
