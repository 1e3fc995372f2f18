//! Inspects HPACK header blocks (RFC 7541) for errors that `h2` hides. Only `h2` knows the dynamic table, so headers
//! that come from it are not checked. This module does no I/O.

/// Indices of pseudo-headers in the static table.
const PSEUDO: std::ops::RangeInclusive<u64> = 1..=14;
/// Indices of `:method`, whose value may contain a `#`.
const METHODS: std::ops::RangeInclusive<u64> = 2..=3;

/// The first index of the dynamic table.
const DYNAMIC: u64 = 62;

/// One header of a header block.
struct Field<'b> {
    /// The table index of the header, or of its name. 0 if the name is a literal.
    index: u64,
    name: Option<Text<'b>>,
    value: Option<Text<'b>>,
    /// Whether the header is added to the dynamic table.
    is_added: bool,
}

/// A string literal, which may be Huffman-coded.
struct Text<'b> {
    bytes: &'b [u8],
    is_packed: bool,
}

/// Iterates over the headers of a block. Stops where it is malformed, which `h2` will find out.
fn fields(mut block: &[u8]) -> impl Iterator<Item = Field<'_>> {
    std::iter::from_fn(move || {
        loop {
            let (bits, is_literal) = match *block.first()? {
                0x80.. => (7, false),
                0x40.. => (6, true),
                // A dynamic table size update.
                0x20.. => {
                    take_number(&mut block, 5)?;
                    continue;
                }
                _ => (4, true),
            };
            let is_added = bits == 6;
            let index = take_number(&mut block, bits)?;
            let name = if is_literal && index == 0 { Some(take_text(&mut block)?) } else { None };
            let value = if is_literal { Some(take_text(&mut block)?) } else { None };
            return Some(Field { index, name, value, is_added });
        }
    })
}

impl Field<'_> {
    /// Whether the header's name begins with a colon.
    fn is_pseudo(&self) -> bool {
        // In Huffman code, a colon is the seven bits 101_1100.
        let has_colon = |name: &Text<'_>| {
            name.bytes.first().is_some_and(|byte| if name.is_packed { byte >> 1 == 0x5c } else { *byte == b':' })
        };
        PSEUDO.contains(&self.index) || self.name.as_ref().is_some_and(has_colon)
    }
}

/// Whether a block has a pseudo-header.
pub(crate) fn has_pseudo_field(block: &[u8]) -> bool {
    fields(block).any(|field| field.is_pseudo())
}

/// Whether a block may add a pseudo-header to the dynamic table.
pub(crate) fn may_add_pseudo_field(block: &[u8]) -> bool {
    // Most blocks only refer to the tables.
    block.iter().any(|byte| *byte < 0x80)
        && fields(block).any(|field| field.is_added && (field.is_pseudo() || field.index >= DYNAMIC))
}

/// Whether the target or the host of a request contains a `#`. `block` is the beginning of its header block, where its
/// pseudo-headers are.
pub(crate) fn has_fragment(block: &[u8]) -> bool {
    let mut fields = fields(block).take_while(Field::is_pseudo).filter(|field| !METHODS.contains(&field.index));
    fields.any(|field| field.value.is_some_and(|value| value.has_hash()))
}

impl Text<'_> {
    fn has_hash(&self) -> bool {
        /// Numbers of bits of Huffman codes, and the first code beyond those with as many bits. The codes of rare
        /// characters, which targets must not contain, are longer.
        const CODES: [(u32, u64); 11] = [
            (5, 0xa),
            (6, 0x2e),
            (7, 0x7c),
            (8, 0xfe),
            (10, 0x3fd),
            (11, 0x7fd),
            (12, 0xffc),
            (13, 0x1ffe),
            (14, 0x3ffe),
            (15, 0x7fff),
            (19, 0x7fff3),
        ];
        const HASH: u64 = 0xffa;
        if !self.is_packed {
            return self.bytes.contains(&b'#');
        }
        // The next bits, of which the first is the highest, and their number.
        let (mut bits, mut count) = (0_u64, 0);
        let mut rest = self.bytes.iter();
        loop {
            while count <= 32
                && let Some(byte) = rest.next()
            {
                count += 8;
                bits |= u64::from(*byte) << (64 - count);
            }
            match CODES.iter().find(|(length, end)| bits >> (64 - length) < *end) {
                Some((12, _)) if bits >> 52 == HASH => return count >= 12,
                Some((length, _)) if *length <= count => {
                    bits <<= length;
                    count -= length;
                }
                _ => return false,
            }
        }
    }
}

/// Reads a number from the lowest `bits` of the first byte and the bytes that follow (RFC 7541, 5.1).
fn take_number(block: &mut &[u8], bits: u32) -> Option<u64> {
    let (first, mut rest) = block.split_first()?;
    let most = (1_u64 << bits) - 1;
    let mut number = u64::from(*first) & most;
    let mut shift = 0;
    while number >= most {
        let (byte, more) = rest.split_first()?;
        rest = more;
        number += u64::from(byte & 0x7f).checked_shl(shift).filter(|_| shift < 28)?;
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
    let is_packed = *block.first()? >= 0x80;
    let length = usize::try_from(take_number(block, 7)?).ok()?;
    let (bytes, rest) = block.split_at_checked(length)?;
    *block = rest;
    Some(Text { bytes, is_packed })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fragments_are_found_in_targets() {
        for (path, is_packed, has_hash) in [
            (&b"/x?y#z"[..], false, true),
            (b"/x?y%23z", false, false),
            // RFC 7541, C.4.1: `www.example.com`.
            (&[0xf1, 0xe3, 0xc2, 0xe5, 0xf2, 0x3a, 0x6b, 0xa0, 0xab, 0x90, 0xf4, 0xff], true, false),
            // `/#`: 011000 111111111010, and padding.
            (&[0b0110_0011, 0b1111_1110, 0b1011_1111], true, true),
            // `/>`: the code next to it.
            (&[0b0110_0011, 0b1111_1110, 0b1111_1111], true, false),
        ] {
            let length = path.len() as u8 | if is_packed { 0x80 } else { 0 };
            // `:method: GET`, `:path` with a value, `x: #`.
            let block = [&[0x82, 0x44, length][..], path, &[0x10, 1, b'x', 1, b'#']].concat();
            assert_eq!(has_fragment(&block), has_hash, "{path:?}");
            let name = [&[0x82, 0x10, 5][..], b":path", &[length], path].concat();
            assert_eq!(has_fragment(&name), has_hash, "{path:?}");
        }
    }
}
