//! The keys of a dict and the elements of a set.

use std::collections::HashMap;

use pyo3::prelude::*;
use pyo3::types::{PySet, PyString};

use super::{require, Outcome};

/// Notices keys that are equal as they are sent, although they may differ as objects.
pub struct SentKeys<'py>(Bound<'py, PySet>);

impl<'py> SentKeys<'py> {
    pub fn new(py: Python<'py>) -> Outcome<Self> {
        Ok(Self(PySet::empty(py)?))
    }

    pub fn add(&self, key: Bound<'py, PyAny>) -> Outcome<()> {
        let before = self.0.len();
        self.0.add(key)?;
        require(self.0.len() > before)
    }
}

/// Notices keys that a peer has chosen to have the same hash, each of which would be compared with all the others.
pub struct Collisions {
    counts: HashMap<isize, usize>,
    limit: usize,
}

impl Collisions {
    pub fn new(limit: usize) -> Self {
        Self {
            counts: HashMap::new(),
            limit,
        }
    }

    pub fn add(&mut self, hash: isize) -> Outcome<()> {
        require(self.counts.try_reserve(1).is_ok())?;
        let count = self.counts.entry(hash).or_default();
        *count += 1;
        require(*count <= self.limit)
    }
}

/// Reuses the strings of recent keys, because the dicts in one message mostly have the same ones.
#[derive(Default)]
pub struct RecentKeys<'a, 'py> {
    slots: Vec<Option<(&'a [u8], Bound<'py, PyString>)>>,
}

impl<'a, 'py> RecentKeys<'a, 'py> {
    const SLOTS: usize = 128;
    pub const MAX_BYTES: usize = 32;

    pub fn string(&mut self, py: Python<'py>, text: &'a [u8]) -> Outcome<Bound<'py, PyString>> {
        self.slots.resize(Self::SLOTS, None);
        let hash = text
            .iter()
            .fold(0usize, |hash, &byte| hash.wrapping_mul(31).wrapping_add(byte.into()));
        Ok(match &mut self.slots[hash % Self::SLOTS] {
            Some((known, string)) if *known == text => string.clone(),
            slot => slot.insert((text, PyString::from_bytes(py, text)?)).1.clone(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_equal_hashes_count_towards_the_limit() {
        let mut collisions = Collisions::new(2);
        assert!([1, 2, 3, 1, 2].into_iter().all(|hash| collisions.add(hash).is_ok()));
        assert!(collisions.add(1).is_err());
    }
}
