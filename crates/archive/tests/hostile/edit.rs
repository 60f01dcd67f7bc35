//! Edits the objects of a backup. An edit can forge the checksums, so that it reaches the decoders behind them.

use std::collections::BTreeMap;

use prost::encoding::{WireType, decode_key, decode_varint, encode_key, encode_varint};
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};

/// The number of input bytes that describe one edit.
pub(crate) const EDIT_BYTES: usize = 8;

const ENVELOPE_MAGIC: &[u8] = b"PNOB\x01";
/// The length of the field that ends a catalogue and holds its checksum.
const CATALOGUE_TRAILER_BYTES: usize = 10 + SHA256_OUTPUT_LEN;

/// The contents of a backup's objects, by name.
pub(crate) type Objects = BTreeMap<String, Vec<u8>>;

/// Changes some bytes of one object, as a faulty disk would.
pub(crate) fn damage(objects: &mut Objects, edit: &[u8; EDIT_BYTES]) {
    if let Some((name, mut object)) = take(objects, edit) {
        edit_bytes(&mut object, edit);
        objects.insert(name, object);
    }
}

/// Changes, renames or deletes one object, and keeps its checksums valid.
pub(crate) fn forge(objects: &mut Objects, edit: &[u8; EDIT_BYTES]) {
    let Some((mut name, object)) = take(objects, edit) else { return };
    let (mut header, mut payload) = match open_envelope(&object) {
        Some((header, payload)) => (Some(header.to_vec()), payload.to_vec()),
        // Readers accept a catalogue without its checksum, as earlier releases wrote it.
        None if name.contains("/catalogue/") && object.starts_with(b"\x70\x01") => (
            None,
            object.get(2..object.len().saturating_sub(CATALOGUE_TRAILER_BYTES)).unwrap_or(&[]).to_vec(),
        ),
        None => (None, object),
    };
    let part = match &mut header {
        Some(header) if !header.is_empty() && edit[1] >= 96 => header,
        _ => &mut payload,
    };
    match edit[1] % 8 {
        0 => return,
        1 => name = edit_name(&name, edit),
        2..5 => edit_bytes(part, edit),
        _ => edit_protobuf(part, edit),
    }
    let object = match header {
        Some(header) => seal_envelope(&name, &header, &payload),
        None => payload,
    };
    objects.insert(name, object);
}

fn take(objects: &mut Objects, edit: &[u8; EDIT_BYTES]) -> Option<(String, Vec<u8>)> {
    let name = objects.keys().nth(usize::from(edit[0]).checked_rem(objects.len())?)?.clone();
    objects.remove_entry(&name)
}

fn position(edit: &[u8; EDIT_BYTES], count: usize) -> usize {
    usize::from(u16::from_le_bytes([edit[2], edit[3]])) % count.max(1)
}

/// Returns the number that an edit writes: a small one, or one near a limit of the integer types.
fn number(&[.., class, a, b, _]: &[u8; EDIT_BYTES]) -> u64 {
    match class % 4 {
        0 => u64::from(a % 8),
        1 => 1 << (a % 64),
        2 => (u64::MAX >> (a % 2)) - u64::from(b % 2),
        _ => u64::from(u16::from_le_bytes([a, b])),
    }
}

fn edit_bytes(bytes: &mut Vec<u8>, edit: &[u8; EDIT_BYTES]) {
    let (at, new) = (position(edit, bytes.len()), number(edit).to_le_bytes());
    let new = &new[..1 << (edit[7] / 8 % 4)];
    match edit[7] % 8 {
        0 => bytes.truncate(at),
        1 => _ = bytes.splice(at..at, new.iter().copied()),
        _ => bytes[at..].iter_mut().zip(new).for_each(|(old, new)| *old = *new),
    }
}

/// Replaces one of the hexadecimal numbers in the last component of an object's name.
fn edit_name(name: &str, edit: &[u8; EDIT_BYTES]) -> String {
    let (directory, file) = name.split_at(name.rfind('/').map_or(0, |slash| slash + 1));
    let mut fields: Vec<_> = file.split('-').map(str::to_owned).collect();
    let at = position(edit, fields.len());
    let width = if fields[at].starts_with('0') { fields[at].len() } else { 1 };
    fields[at] = format!("{:0width$x}", number(edit));
    format!("{directory}{}", fields.join("-"))
}

/// Replaces one integer field of a protobuf message, at any depth.
fn edit_protobuf(message: &mut Vec<u8>, edit: &[u8; EDIT_BYTES]) {
    let mut fields = 0;
    if replace_field(message, &mut fields, usize::MAX, 0).is_some() {
        *message =
            replace_field(message, &mut 0, position(edit, fields), number(edit)).expect("it was parsed");
    }
}

/// Re-encodes a message with `value` in its integer field number `wanted`, and adds its integer fields to `seen`.
/// Returns `None` if the bytes are not a message.
fn replace_field(mut message: &[u8], seen: &mut usize, wanted: usize, value: u64) -> Option<Vec<u8>> {
    let (mut out, mut count) = (Vec::new(), *seen);
    while !message.is_empty() {
        let (tag, wire_type) = decode_key(&mut message).ok()?;
        encode_key(tag, wire_type, &mut out);
        let old = decode_varint(&mut message).ok()?;
        match wire_type {
            WireType::Varint => {
                encode_varint(if count == wanted { value } else { old }, &mut out);
                count += 1;
            }
            WireType::LengthDelimited => {
                let inner = message.split_off(..usize::try_from(old).ok()?)?;
                let inner = replace_field(inner, &mut count, wanted, value).unwrap_or_else(|| inner.to_vec());
                encode_varint(inner.len() as u64, &mut out);
                out.extend(inner);
            }
            _ => return None,
        }
    }
    *seen = count;
    Some(out)
}

/// Returns the header and the payload of an object; see `format/envelope.rs`.
fn open_envelope(object: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = object.strip_prefix(ENVELOPE_MAGIC)?.split_first_chunk()?;
    let (header, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
    Some((header, rest.get(8..rest.len().checked_sub(SHA256_OUTPUT_LEN)?)?))
}

fn seal_envelope(name: &str, header: &[u8], payload: &[u8]) -> Vec<u8> {
    let (length, check) = ((header.len() as u32).to_le_bytes(), digest(&SHA256, header));
    let body = [ENVELOPE_MAGIC, &length, header, &check.as_ref()[..8], payload].concat();
    // The checksum covers the object's name within its history.
    let name = name.split_once('/').map_or(name, |(_, name)| name);
    let sum = digest(&SHA256, &[name.as_bytes(), &body].concat());
    [&body, sum.as_ref()].concat()
}
