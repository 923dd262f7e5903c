//! The part of CBOR (RFC 8949) that ordinary messages use, without Python.
//!
//! The writer produces the same bytes as cbor2. The reader declines indefinite lengths, simple values other than
//! booleans and null, floats that the writer would write in another size, and tags where it expects no typed array.

use super::{Outcome, Stop, require};

const UNSIGNED: u8 = 0;
const NEGATIVE: u8 = 1;
const BYTES: u8 = 2;
const TEXT: u8 = 3;
const ARRAY: u8 = 4;
const MAP: u8 = 5;
const TAG: u8 = 6;

/// The most items in a typed array: its 64 dimensions, and the tags, pairs and name around its elements.
const MAX_ARRAY_ITEMS: usize = 72;

const FALSE: u8 = 0xf4;
const TRUE: u8 = 0xf5;
const NULL: u8 = 0xf6;
const HALF: u8 = 0xf9;
const DOUBLE: u8 = 0xfb;

const HALF_NAN: [u8; 2] = [0x7e, 0];
const HALF_INFINITY: [u8; 2] = [0x7c, 0];
const HALF_NEGATIVE_INFINITY: [u8; 2] = [0xfc, 0];

/// A scalar, or the head of a container.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Item<'a> {
    Null,
    Bool(bool),
    Unsigned(u64),
    Negative(i64),
    Float(f64),
    /// Not yet known to be UTF-8.
    Text(&'a [u8]),
    Bytes(&'a [u8]),
    Array(usize),
    Map(usize),
}

/// The types of items, as far as a union tells them apart.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Kind {
    Null,
    Bool,
    Int,
    Float,
    Text,
    Bytes,
    Array,
    Map,
    /// A typed array.
    Tagged,
}

impl Item<'_> {
    pub fn kind(&self) -> Kind {
        match self {
            Self::Null => Kind::Null,
            Self::Bool(_) => Kind::Bool,
            Self::Unsigned(_) | Self::Negative(_) => Kind::Int,
            Self::Float(_) => Kind::Float,
            Self::Text(_) => Kind::Text,
            Self::Bytes(_) => Kind::Bytes,
            Self::Array(_) => Kind::Array,
            Self::Map(_) => Kind::Map,
        }
    }
}

/// Reads items from untrusted bytes.
#[derive(Clone, Copy)]
pub struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    pub fn new(data: &'a [u8]) -> Self {
        Self { rest: data }
    }

    pub fn is_at_end(&self) -> bool {
        self.rest.is_empty()
    }

    /// Returns the bytes that have not been read.
    pub fn rest(&self) -> &'a [u8] {
        self.rest
    }

    /// Skips these bytes if they come next.
    #[inline]
    pub fn skip(&mut self, expected: &[u8]) -> bool {
        self.rest.strip_prefix(expected).map(|rest| self.rest = rest).is_some()
    }

    /// Returns the next item without moving on.
    pub fn peek(mut self) -> Outcome<Item<'a>> {
        self.item()
    }

    /// Returns the kind of the next item without moving on.
    pub fn next_kind(self) -> Outcome<Kind> {
        if self.is_at_tag() {
            return Ok(Kind::Tagged);
        }
        Ok(self.peek()?.kind())
    }

    fn is_at_tag(&self) -> bool {
        self.rest.first().is_some_and(|first| first >> 5 == TAG)
    }

    /// Reads one item with a tag that ends with a string of bytes, and returns what precedes the string, and its content.
    pub fn typed_array(&mut self) -> Outcome<(&'a [u8], &'a [u8])> {
        require(self.is_at_tag())?;
        let (start, mut left) = (self.rest, 1);
        for _ in 0..MAX_ARRAY_ITEMS {
            if self.is_at_tag() {
                let [first] = self.fixed()?;
                self.argument(first)?;
                continue;
            }
            let head = &start[..start.len() - self.rest.len()];
            left = match self.item()? {
                Item::Bytes(data) if left == 1 => return Ok((head, data)),
                Item::Array(length) => left - 1 + length,
                Item::Unsigned(_) | Item::Text(_) => left - 1,
                _ => 0,
            };
            require(left > 0)?;
        }
        Err(Stop::Declined)
    }

    /// Returns the bytes of the next item.
    pub fn encoded_item(&mut self) -> Outcome<&'a [u8]> {
        let before = self.rest;
        self.item()?;
        Ok(&before[..before.len() - self.rest.len()])
    }

    #[inline(always)]
    pub fn item(&mut self) -> Outcome<Item<'a>> {
        let [first] = self.fixed()?;
        Ok(match first >> 5 {
            UNSIGNED => Item::Unsigned(self.argument(first)?),
            NEGATIVE => Item::Negative(!i64::try_from(self.argument(first)?).map_err(|_| Stop::Declined)?),
            BYTES => Item::Bytes(self.string(first)?),
            TEXT => Item::Text(self.string(first)?),
            ARRAY => Item::Array(self.length(first)?),
            MAP => Item::Map(self.length(first)?),
            _ => match first {
                FALSE => Item::Bool(false),
                TRUE => Item::Bool(true),
                NULL => Item::Null,
                DOUBLE => Item::Float(f64::from_be_bytes(self.fixed()?)),
                HALF => Item::Float(match self.fixed()? {
                    HALF_NAN => f64::NAN,
                    HALF_INFINITY => f64::INFINITY,
                    HALF_NEGATIVE_INFINITY => f64::NEG_INFINITY,
                    _ => return Err(Stop::Declined),
                }),
                _ => return Err(Stop::Declined),
            },
        })
    }

    #[inline]
    fn fixed<const N: usize>(&mut self) -> Outcome<[u8; N]> {
        let Some((bytes, rest)) = self.rest.split_first_chunk() else {
            return Err(Stop::Declined);
        };
        self.rest = rest;
        Ok(*bytes)
    }

    #[inline]
    fn argument(&mut self, first: u8) -> Outcome<u64> {
        Ok(match first & 31 {
            small @ 0..24 => small.into(),
            24 => u8::from_be_bytes(self.fixed()?).into(),
            25 => u16::from_be_bytes(self.fixed()?).into(),
            26 => u32::from_be_bytes(self.fixed()?).into(),
            27 => u64::from_be_bytes(self.fixed()?),
            _ => return Err(Stop::Declined),
        })
    }

    /// Reads a length that the rest of the message can fill.
    #[inline]
    fn length(&mut self, first: u8) -> Outcome<usize> {
        let length = self.argument(first)?;
        require(length <= self.rest.len() as u64)?;
        Ok(length as usize)
    }

    #[inline]
    fn string(&mut self, first: u8) -> Outcome<&'a [u8]> {
        let length = self.length(first)?;
        let (string, rest) = self.rest.split_at(length);
        self.rest = rest;
        Ok(string)
    }
}

/// Writes a message, and declines if it would exceed its limit or the available memory.
pub struct Writer {
    data: Vec<u8>,
    max_bytes: usize,
}

impl Writer {
    pub fn new(max_bytes: usize) -> Self {
        Self {
            data: Vec::with_capacity(512),
            max_bytes,
        }
    }

    pub fn written(&self) -> &[u8] {
        &self.data
    }

    pub fn into_bytes(self) -> Vec<u8> {
        self.data
    }

    pub fn truncate(&mut self, length: usize) {
        self.data.truncate(length);
    }

    /// Appends bytes that are CBOR already.
    #[inline(always)]
    pub fn raw(&mut self, bytes: &[u8]) -> Outcome<()> {
        require(bytes.len() <= self.max_bytes - self.data.len() && self.data.try_reserve(bytes.len()).is_ok())?;
        self.data.extend_from_slice(bytes);
        Ok(())
    }

    #[inline(always)]
    pub fn item(&mut self, item: Item<'_>) -> Outcome<()> {
        match item {
            Item::Null => self.raw(&[NULL]),
            Item::Bool(value) => self.raw(&[if value { TRUE } else { FALSE }]),
            Item::Unsigned(value) => self.head(UNSIGNED, value),
            Item::Negative(value) => self.head(NEGATIVE, !value as u64),
            Item::Float(value) if value.is_finite() => self.after(DOUBLE, value.to_be_bytes()),
            Item::Float(value) if value.is_nan() => self.after(HALF, HALF_NAN),
            Item::Float(value) => self.after(
                HALF,
                if value > 0.0 {
                    HALF_INFINITY
                } else {
                    HALF_NEGATIVE_INFINITY
                },
            ),
            Item::Text(text) => self.head(TEXT, text.len() as u64).and_then(|()| self.raw(text)),
            Item::Bytes(bytes) => self.head(BYTES, bytes.len() as u64).and_then(|()| self.raw(bytes)),
            Item::Array(length) => self.head(ARRAY, length as u64),
            Item::Map(length) => self.head(MAP, length as u64),
        }
    }

    #[inline]
    fn head(&mut self, major: u8, argument: u64) -> Outcome<()> {
        let major = major << 5;
        match argument {
            0..24 => self.raw(&[major | argument as u8]),
            24..=0xff => self.raw(&[major | 24, argument as u8]),
            0x100..=0xffff => self.after(major | 25, (argument as u16).to_be_bytes()),
            0x1_0000..=0xffff_ffff => self.after(major | 26, (argument as u32).to_be_bytes()),
            _ => self.after(major | 27, argument.to_be_bytes()),
        }
    }

    #[inline]
    fn after<const N: usize>(&mut self, first: u8, rest: [u8; N]) -> Outcome<()> {
        self.raw(&[first])?;
        self.raw(&rest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// From RFC 8949, appendix A, and the ends of each size of head.
    const EXAMPLES: &[(Item<'static>, &[u8])] = &[
        (Item::Unsigned(23), b"\x17"),
        (Item::Unsigned(24), b"\x18\x18"),
        (Item::Unsigned(255), b"\x18\xff"),
        (Item::Unsigned(256), b"\x19\x01\x00"),
        (Item::Unsigned(65_536), b"\x1a\x00\x01\x00\x00"),
        (Item::Unsigned(1 << 32), b"\x1b\x00\x00\x00\x01\x00\x00\x00\x00"),
        (Item::Unsigned(u64::MAX), b"\x1b\xff\xff\xff\xff\xff\xff\xff\xff"),
        (Item::Negative(-1), b"\x20"),
        (Item::Negative(-1000), b"\x39\x03\xe7"),
        (Item::Negative(i64::MIN), b"\x3b\x7f\xff\xff\xff\xff\xff\xff\xff"),
        (Item::Float(1.1), b"\xfb\x3f\xf1\x99\x99\x99\x99\x99\x9a"),
        (Item::Float(f64::INFINITY), b"\xf9\x7c\x00"),
        (Item::Float(f64::NEG_INFINITY), b"\xf9\xfc\x00"),
        (Item::Bool(false), b"\xf4"),
        (Item::Bool(true), b"\xf5"),
        (Item::Null, b"\xf6"),
        (Item::Text(b"IETF"), b"\x64IETF"),
        (Item::Bytes(b"\x01\x02"), b"\x42\x01\x02"),
        (Item::Array(0), b"\x80"),
        (Item::Map(0), b"\xa0"),
    ];

    #[test]
    fn items_are_written_and_read_as_the_standard_says() {
        for &(item, bytes) in EXAMPLES {
            let mut writer = Writer::new(bytes.len());
            writer.item(item).unwrap();
            assert_eq!(writer.written(), bytes);
            let mut reader = Reader::new(bytes);
            assert_eq!(reader.item().unwrap(), item);
            assert!(reader.is_at_end());
        }
    }

    #[test]
    fn a_truncated_item_is_declined() {
        for &(_, bytes) in EXAMPLES {
            assert!((0..bytes.len()).all(|end| Reader::new(&bytes[..end]).item().is_err()));
        }
    }

    #[test]
    fn the_writer_stops_at_its_limit() {
        for &(item, bytes) in EXAMPLES {
            assert!(Writer::new(bytes.len() - 1).item(item).is_err());
        }
    }

    #[test]
    fn a_container_cannot_claim_more_elements_than_bytes_follow() {
        assert_eq!(Reader::new(b"\x82\x00\x00").item().unwrap(), Item::Array(2));
        assert!(Reader::new(b"\x83\x00\x00").item().is_err());
        assert!(Reader::new(b"\xbb\xff\xff\xff\xff\xff\xff\xff\xff\x00").item().is_err());
    }

    #[test]
    fn a_typed_array_is_exactly_one_item() {
        let mut reader = Reader::new(b"\xd8\x28\x82\x82\x01\x02\xd8\x40\x42ab\x00");
        let (head, data) = reader.typed_array().unwrap();
        assert_eq!((head.len(), data, reader.rest()), (8, &b"ab"[..], &b"\x00"[..]));
        let others: [&[u8]; 5] = [
            b"\x41a",
            b"\xd8\x40",
            b"\xd8\x40\x01\x41a",
            b"\xd8\x28\x82\x41a\x41b",
            &[0xc0; 99],
        ];
        assert!(
            others
                .into_iter()
                .all(|bytes| Reader::new(bytes).typed_array().is_err())
        );
    }

    #[test]
    fn tags_indefinite_lengths_and_rare_values_are_declined() {
        let firsts = [0xc2, 0xd8, 0x5f, 0x7f, 0x9f, 0xbf, 0x1c, 0xf7, 0xf8, 0xf9, 0xfa, 0xff];
        assert!(
            firsts
                .into_iter()
                .all(|first| Reader::new(&[first, 0, 0, 0, 0, 0, 0, 0, 0]).item().is_err())
        );
        assert!(Reader::new(b"\x3b\x80\x00\x00\x00\x00\x00\x00\x00").item().is_err());
    }
}
