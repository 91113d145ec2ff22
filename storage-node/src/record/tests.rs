//! Checks the encoding against docs/formats/segments.md.

use super::*;

const SEGMENT: u64 = 1;
const NODE: NodeId = NodeId::from_bytes([2; 16]);
const FIRST_OFFSET: u64 = SEGMENT_HEADER_BYTES;
const SECOND_OFFSET: u64 = FIRST_OFFSET + 80;

fn shard() -> Record {
    let chunk = ChunkId::from_bytes(*blake3::hash(b"abc").as_bytes());
    Record {
        kind: Kind::Shard,
        key: ShardKey::replica(chunk),
        length: 3,
        keep_until: LogTime::from_unix_ms(1_700_000_000_000),
    }
}

fn extension() -> Record {
    let keep_until = shard().keep_until.plus_ms(3_600_000);
    Record { kind: Kind::Extension, keep_until, ..shard() }
}

/// Formats bytes as hexadecimal lines, as in the specification.
fn hex_lines(bytes: &[u8]) -> String {
    let line = |bytes: &[u8]| {
        let digits: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        format!("    {digits}\n")
    };
    bytes.chunks(32).map(line).collect()
}

#[test]
fn encoding_matches_specification_example() {
    let page = include_str!("../../../docs/formats/segments.md");
    let mut first = shard().header(SEGMENT, FIRST_OFFSET).to_vec();
    first.extend_from_slice(b"abc");
    first.resize(usize::try_from(shard().size()).unwrap(), 0);
    for bytes in [
        segment_header(SEGMENT, &NODE).to_vec(),
        first,
        extension().header(SEGMENT, SECOND_OFFSET).to_vec(),
    ] {
        assert!(page.contains(&hex_lines(&bytes)), "not on the page:\n{}", hex_lines(&bytes));
    }
    assert_eq!(FIRST_OFFSET + shard().size(), SECOND_OFFSET);
}

#[test]
fn header_parses_only_at_its_own_position() {
    for record in [shard(), extension()] {
        let header = record.header(SEGMENT, FIRST_OFFSET);
        assert_eq!(Record::parse(&header, SEGMENT, FIRST_OFFSET), Ok(Some(record)));
        assert_eq!(Record::parse(&header, SEGMENT, FIRST_OFFSET + 8), Ok(None));
        assert_eq!(Record::parse(&header, SEGMENT + 1, FIRST_OFFSET), Ok(None));
        assert_eq!(Record::parse(&header[1..], SEGMENT, FIRST_OFFSET), Ok(None));
    }
}

#[test]
fn any_bit_flip_invalidates_header() {
    let header = shard().header(SEGMENT, FIRST_OFFSET);
    for at in 0..header.len() * 8 {
        let mut flipped = header;
        flipped[at / 8] ^= 1 << (at % 8);
        assert_eq!(Record::parse(&flipped, SEGMENT, FIRST_OFFSET), Ok(None), "bit {at}");
    }
}

/// If a record of an unknown format were treated as the end of the segment, it would be overwritten.
#[test]
fn intact_unknown_header_is_error() {
    let too_long = u8::try_from((SEALED_BYTES_MAX + 1) >> 16).unwrap() + 1;
    for (at, value) in [(4, 2), (5, 2), (52, 1), (10, too_long)] {
        let mut header = shard().header(SEGMENT, FIRST_OFFSET);
        header[at] = value;
        let sum = checksum(&[&header[..56], &SEGMENT.to_le_bytes(), &FIRST_OFFSET.to_le_bytes()]);
        header[56..].copy_from_slice(&sum);
        assert_eq!(Record::parse(&header, SEGMENT, FIRST_OFFSET), Err(UnknownRecord), "byte {at}");
    }
}

/// Recovery moves damaged segments aside, but leaves foreign ones untouched.
#[test]
fn segment_headers_are_classified() {
    let (node, other) = (NodeId::from_bytes([2; 16]), NodeId::from_bytes([3; 16]));
    let header = segment_header(7, &node);
    assert_eq!(Header::of(&header, 7, &node), Header::Ours);
    assert_eq!(Header::of(&header, 8, &node), Header::Foreign);
    assert_eq!(Header::of(&header, 7, &other), Header::Foreign);
    for at in 0..header.len() {
        let mut flipped = header;
        flipped[at] ^= 1;
        assert_eq!(Header::of(&flipped, 7, &node), Header::Damaged, "byte {at}");
        assert_eq!(Header::of(&header[..at], 7, &node), Header::Damaged, "{at} bytes");
    }
    assert_eq!(Header::of(&[0; 64], 7, &node), Header::Damaged);
}
