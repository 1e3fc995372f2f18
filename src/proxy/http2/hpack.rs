//! Inspects HPACK header blocks (RFC 7541) for errors that `h2` hides. Only `h2` knows the dynamic table, so headers
//! that come from it are not checked. This module does no I/O.

/// Indices of pseudo-headers in the static table.
const PSEUDO: std::ops::RangeInclusive<u64> = 1..=14;

/// The first index of the dynamic table.
const DYNAMIC: u64 = 62;

/// A colon in the Huffman code of HPACK, which has seven bits (RFC 7541, appendix B).
const HUFFMAN_COLON: u8 = 0b101_1100;

/// An integer may have four continuation bytes of 7 bits each. A longer one counts as malformed.
const CONTINUATION_BITS_MAX: u32 = 28;

/// One header of a header block.
struct Field<'b> {
    /// The table index of the header, or of its name. 0 if the name is a literal.
    index: u64,
    name: Option<Text<'b>>,
    /// Whether the header is added to the dynamic table.
    is_added: bool,
}

/// A string literal, which may be Huffman-coded.
struct Text<'b> {
    bytes: &'b [u8],
    is_huffman: bool,
}

/// Iterates over the headers of a block. Stops silently at malformed input, because `h2` reports that error itself.
fn fields(mut block: &[u8]) -> impl Iterator<Item = Field<'_>> {
    std::iter::from_fn(move || {
        loop {
            // The leading bits select the representation, and with it the number of bits left for the index (RFC 7541,
            // 6).
            let (bits, is_literal) = match *block.first()? {
                // An indexed header.
                0x80.. => (7, false),
                // A literal header that is added to the dynamic table.
                0x40.. => (6, true),
                // A dynamic table size update.
                0x20.. => {
                    take_number(&mut block, 5)?;
                    continue;
                }
                // A literal header that is not added to the dynamic table.
                _ => (4, true),
            };
            let is_added = bits == 6;

            let index = take_number(&mut block, bits)?;
            let name = if is_literal && index == 0 { Some(take_text(&mut block)?) } else { None };
            if is_literal {
                // Skip the value, because only the names of headers are checked.
                take_text(&mut block)?;
            }

            return Some(Field { index, name, is_added });
        }
    })
}

impl Field<'_> {
    /// Whether the header's name begins with a colon.
    fn is_pseudo(&self) -> bool {
        let has_colon = |name: &Text<'_>| {
            name.bytes
                .first()
                .is_some_and(|byte| if name.is_huffman { byte >> 1 == HUFFMAN_COLON } else { *byte == b':' })
        };
        PSEUDO.contains(&self.index) || self.name.as_ref().is_some_and(has_colon)
    }
}

/// Whether an HPACK header block contains a pseudo-header.
pub(crate) fn has_pseudo_field(block: &[u8]) -> bool {
    fields(block).any(|field| field.is_pseudo())
}

/// Whether an HPACK header block may add a pseudo-header to the dynamic table.
pub(crate) fn may_add_pseudo_field(block: &[u8]) -> bool {
    // Check the bytes first, to avoid parsing: most blocks consist only of indexed headers, whose bytes have the high
    // bit set.
    block.iter().any(|byte| *byte < 0x80)
        && fields(block).any(|field| field.is_added && (field.is_pseudo() || field.index >= DYNAMIC))
}

/// Reads a number from the lowest `bits` of the first byte and the bytes that follow (RFC 7541, 5.1).
fn take_number(block: &mut &[u8], bits: u32) -> Option<u64> {
    let (first, mut rest) = block.split_first()?;
    let prefix_max = (1_u64 << bits) - 1;
    let mut number = u64::from(*first) & prefix_max;

    // If all bits of the prefix are set, the number continues in the following bytes.
    let mut shift = 0;
    while number >= prefix_max {
        if shift >= CONTINUATION_BITS_MAX {
            return None;
        }

        let (byte, more) = rest.split_first()?;
        rest = more;
        number += u64::from(byte & 0x7f) << shift;
        shift += 7;
        if *byte < 0x80 {
            break;
        }
    }

    *block = rest;
    Some(number)
}

/// Reads a string with its length (RFC 7541, 5.2).
fn take_text<'b>(block: &mut &'b [u8]) -> Option<Text<'b>> {
    let is_huffman = *block.first()? >= 0x80;
    let length = usize::try_from(take_number(block, 7)?).ok()?;
    let (bytes, rest) = block.split_at_checked(length)?;
    *block = rest;
    Some(Text { bytes, is_huffman })
}
