//! The content of a simulated file. Copies share their pages until one of them is written.

use std::ops::{Index, Range};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};

/// Unit in which a disk writes.
pub const SECTOR_BYTES: usize = 512;

/// Unit in which Linux caches and writes.
pub const PAGE_BYTES: usize = 4096;

static ZEROS: [u8; PAGE_BYTES] = [0; PAGE_BYTES];

/// Bytes of a file.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Content {
    /// Whole pages. Bytes after the end of the file are zero.
    pages: Arc<Vec<Bytes>>,
    length: usize,
}

impl Content {
    /// Returns the length in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.length
    }

    /// Returns `true` if the length is zero.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.length == 0
    }

    /// Fills `buffer` from `offset` on. Returns `false` if the file ends earlier.
    #[must_use]
    pub fn read(&self, offset: usize, buffer: &mut [u8]) -> bool {
        let Some(end) = offset.checked_add(buffer.len()) else { return false };
        if end > self.length {
            return false;
        }
        let range = offset..end;
        for page_index in touched_pages(&range) {
            let Overlap { in_page, in_buffer } = overlap(page_index, &range);
            buffer[in_buffer].copy_from_slice(&self.pages[page_index][in_page]);
        }
        true
    }

    /// Returns the total size of the pages that were written. The others are holes, which take no space.
    pub(crate) fn allocated_bytes(&self) -> usize {
        self.pages.iter().filter(|page| !is_hole(page)).count() * PAGE_BYTES
    }

    /// Returns the total size of the pages in this byte range that are holes or lie beyond the end of the file.
    pub(crate) fn bytes_to_allocate(&self, range: Range<usize>) -> usize {
        let is_unallocated = |page_index: &usize| self.pages.get(*page_index).is_none_or(is_hole);
        touched_pages(&range).filter(is_unallocated).count() * PAGE_BYTES
    }

    /// Returns a copy of a byte range, which must lie within the file.
    #[must_use]
    pub fn copy_range(&self, range: Range<usize>) -> Bytes {
        let mut bytes = BytesMut::zeroed(range.len());
        let is_within_file = self.read(range.start, &mut bytes);
        assert!(is_within_file, "the file ends at {}, not after {range:?}", self.length);
        bytes.freeze()
    }

    /// Returns a copy of the whole file.
    pub(super) fn to_bytes(&self) -> Bytes {
        self.copy_range(0..self.length)
    }

    /// Writes bytes, and extends the file if they reach beyond its end.
    pub fn write(&mut self, offset: usize, bytes: &Bytes) {
        let range = offset..offset + bytes.len();
        if range.end > self.length {
            self.set_length(range.end);
        }
        let pages = Arc::make_mut(&mut self.pages);
        for page_index in touched_pages(&range) {
            let Overlap { in_page, in_buffer } = overlap(page_index, &range);
            pages[page_index] = if in_page.len() == PAGE_BYTES {
                bytes.slice(in_buffer)
            } else {
                let mut new_page = BytesMut::from(&pages[page_index][..]);
                new_page[in_page].copy_from_slice(&bytes[in_buffer]);
                new_page.freeze()
            };
        }
    }

    /// Sets the length. New bytes are zero.
    pub fn set_length(&mut self, length: usize) {
        let pages = Arc::make_mut(&mut self.pages);
        pages.resize(length.div_ceil(PAGE_BYTES), Bytes::from_static(&ZEROS));
        // After a truncation within a page, the rest of that page must be zero.
        let last_page_bytes = length % PAGE_BYTES;
        if length < self.length
            && last_page_bytes > 0
            && let Some(last_page) = pages.last_mut()
        {
            let mut new_page = BytesMut::from(&last_page[..]);
            new_page[last_page_bytes..].fill(0);
            *last_page = new_page.freeze();
        }
        self.length = length;
    }

    /// Flips the bits of `bit_mask` in one byte. Does nothing beyond the end of the file.
    pub fn flip_bits(&mut self, offset: usize, bit_mask: u8) {
        if offset < self.length {
            self.write(offset, &Bytes::copy_from_slice(&[self[offset] ^ bit_mask]));
        }
    }
}

/// Checks whether a page was never written. All such pages share the memory of [`ZEROS`].
fn is_hole(page: &Bytes) -> bool {
    page.as_ptr() == ZEROS.as_ptr()
}

impl From<Vec<u8>> for Content {
    fn from(bytes: Vec<u8>) -> Content {
        let mut content = Content::default();
        content.write(0, &bytes.into());
        content
    }
}

impl Index<usize> for Content {
    type Output = u8;

    fn index(&self, offset: usize) -> &u8 {
        assert!(offset < self.length, "the file ends at {}", self.length);
        &self.pages[offset / PAGE_BYTES][offset % PAGE_BYTES]
    }
}

/// Returns the indexes of the pages that a range of bytes touches.
fn touched_pages(range: &Range<usize>) -> Range<usize> {
    if range.is_empty() { 0..0 } else { range.start / PAGE_BYTES..range.end.div_ceil(PAGE_BYTES) }
}

/// The bytes that a page has in common with a read or a write.
struct Overlap {
    /// Their offsets in the page.
    in_page: Range<usize>,
    /// Their offsets in the buffer of the read or write.
    in_buffer: Range<usize>,
}

/// Returns the overlap of a page with a read or write of this byte range of the file.
fn overlap(page_index: usize, range: &Range<usize>) -> Overlap {
    let page_start = page_index * PAGE_BYTES;
    let start = range.start.max(page_start);
    let end = range.end.min(page_start + PAGE_BYTES);
    Overlap {
        in_page: (start - page_start)..(end - page_start),
        in_buffer: (start - range.start)..(end - range.start),
    }
}

#[cfg(test)]
mod tests {
    use rivven_cluster::primitives::to_usize;
    use rivven_cluster::rng::Seed;

    use super::*;
    use crate::kit::runtime::choice::below;

    #[test]
    fn content_behaves_like_plain_bytes_and_clones_are_isolated() {
        let mut rng = Seed::new(1).stream("content", 0);
        let mut content = Content::default();
        let mut plain = Vec::<u8>::new();
        let mut copies = Vec::new();
        for step in 0..2000_u32 {
            let place = below(&mut rng, plain.len() + 5000);
            if rng.chance(1, 10) {
                content.set_length(place);
                plain.resize(place, 0);
            } else {
                let fill = u8::try_from(step % 251).unwrap();
                let length = if rng.chance(1, 2) { 1 << rng.below(15) } else { rng.below(300) };
                let bytes = vec![fill; to_usize(length)];
                let end = (place + bytes.len()).max(plain.len());
                plain.resize(if bytes.is_empty() { plain.len().max(place) } else { end }, 0);
                plain[place..place + bytes.len()].copy_from_slice(&bytes);
                content.write(place, &bytes.into());
            }
            assert_eq!(content.copy_range(0..content.len()), plain);
            if step % 100 == 0 {
                copies.push((content.clone(), plain.clone()));
            }
            if plain.len() > 100_000 {
                content.set_length(0);
                plain.clear();
            }
        }
        for (content, plain) in copies {
            assert_eq!(content, Content::from(plain));
        }
    }
}
