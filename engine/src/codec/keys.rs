//! The keys of a dict and the elements of a set.

use std::collections::HashMap;

use pyo3::prelude::*;
use pyo3::types::{PyDict, PyString};

use super::{Outcome, require};

/// Notices keys that are equal as they are sent, although they may differ as objects.
///
/// They are kept in a dict, as in the Python codec, so that the same count of collisions applies.
pub struct SentKeys<'py>(Bound<'py, PyDict>, Option<Collisions>);

impl<'py> SentKeys<'py> {
    pub fn new(py: Python<'py>, collisions: Option<Collisions>) -> Self {
        Self(PyDict::new(py), collisions)
    }

    pub fn add(&mut self, key: Bound<'py, PyAny>) -> Outcome<()> {
        if let Some(collisions) = &mut self.1 {
            collisions.add(key.hash()?)?;
        }
        let before = self.0.len();
        self.0.set_item(key, true)?;
        require(self.0.len() > before)
    }
}

/// Notices keys that a peer has chosen to collide. `rpcnet/_core/codec/collisions.py` describes how steps are counted.
pub struct Collisions {
    /// How many keys have each hash; None for keys that are compared quickly.
    counts: Option<HashMap<isize, usize>>,
    max_count: usize,
    is_set: bool,
    hashes: Vec<isize>,
    /// The hash in each slot of the table, or `FREE`.
    slots: Vec<isize>,
    steps_per_key: usize,
    steps_left: usize,
}

impl Collisions {
    /// Python never uses this hash.
    const FREE: isize = -1;
    const SET_WINDOW: usize = 10;
    const LARGE_SET: usize = 50_000;

    pub fn new(max_count: usize, steps_per_key: usize, is_set: bool, is_simple: bool) -> Self {
        Self {
            counts: (!is_simple).then(HashMap::new),
            max_count,
            is_set,
            hashes: Vec::new(),
            slots: vec![Self::FREE; if is_set { 8 } else { (2 * max_count).next_power_of_two() }],
            steps_per_key,
            steps_left: max_count * max_count / 2,
        }
    }

    /// Declines if the container must not get a key with this hash.
    pub fn add(&mut self, hash: isize) -> Outcome<()> {
        if let Some(counts) = &mut self.counts {
            require(counts.try_reserve(1).is_ok())?;
            let count = counts.entry(hash).or_default();
            *count += 1;
            require(*count <= self.max_count)?;
        }
        let size = self.slots.len();
        if !self.is_set && self.hashes.len() == size * 2 / 3 {
            self.replace_slots(size * 2)?;
            (0..self.hashes.len()).try_for_each(|index| self.place(self.hashes[index]))?;
        }
        require(self.hashes.try_reserve(1).is_ok())?;
        self.hashes.push(hash);
        self.place(hash)?;
        let count = self.hashes.len();
        if self.is_set && count * 5 >= (size - 1) * 3 {
            let least = count * if count > Self::LARGE_SET { 2 } else { 4 };
            let old = self.replace_slots((least + 1).next_power_of_two())?;
            let mut hashes = old.into_iter().filter(|&hash| hash != Self::FREE);
            hashes.try_for_each(|hash| self.place(hash))?;
        }
        Ok(())
    }

    /// Starts an empty table, and returns the old one.
    fn replace_slots(&mut self, size: usize) -> Outcome<Vec<isize>> {
        let mut slots = Vec::new();
        require(slots.try_reserve_exact(size).is_ok())?;
        slots.resize(size, Self::FREE);
        self.steps_per_key = self.steps_per_key.max(size.isqrt() / 8);
        Ok(std::mem::replace(&mut self.slots, slots))
    }

    fn place(&mut self, hash: isize) -> Outcome<()> {
        self.steps_left = self.steps_left.saturating_add(self.steps_per_key);
        let mask = self.slots.len() - 1;
        let (mut at, mut rest) = (hash as usize & mask, hash as usize);
        loop {
            let has_window = self.is_set && at + Self::SET_WINDOW <= self.slots.len();
            let window = &mut self.slots[at..at + if has_window { Self::SET_WINDOW } else { 1 }];
            if let Some(slot) = window.iter_mut().find(|slot| **slot == Self::FREE) {
                *slot = hash;
                return Ok(());
            }
            require(self.steps_left > 0)?;
            self.steps_left -= 1;
            rest >>= 5;
            at = at.wrapping_mul(5).wrapping_add(rest + 1) & mask;
        }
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
        let mut collisions = Collisions::new(2, 32, false, false);
        assert!([1, 2, 3, 1, 2].into_iter().all(|hash| collisions.add(hash).is_ok()));
        assert!(collisions.add(1).is_err());
    }
}
