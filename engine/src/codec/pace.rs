//! Pauses in a long conversion.

use pyo3::prelude::*;

/// The values between two pauses. They take a few milliseconds, like the interpreter's own switch interval.
const INTERVAL: usize = 1 << 15;
/// A string counts as one more value for so many bytes.
const BYTES_PER_VALUE: usize = 256;

/// Counts work, and calls the checkpoint at intervals.
///
/// The checkpoint is written in Python, so the interpreter gives its lock to waiting threads there.
#[derive(Clone, Copy)]
pub struct Pace<'a, 'py> {
    checkpoint: Option<&'a Bound<'py, PyAny>>,
    done: usize,
}

impl<'a, 'py> Pace<'a, 'py> {
    /// Without a checkpoint, the conversion never pauses.
    pub fn new(checkpoint: Option<&'a Bound<'py, PyAny>>) -> Self {
        Self { checkpoint, done: 0 }
    }

    pub fn may_pause(&self) -> bool {
        self.checkpoint.is_some()
    }

    /// Counts the bytes of a string.
    pub fn add_bytes(&mut self, count: usize) {
        self.done += count / BYTES_PER_VALUE;
    }

    /// Counts values that are handled together, and pauses if that is due.
    pub fn steps(&mut self, count: usize) -> PyResult<()> {
        self.done += count;
        self.step()
    }

    /// Counts one value, and pauses if that is due.
    #[inline]
    pub fn step(&mut self) -> PyResult<()> {
        self.done += 1;
        if self.done >= INTERVAL {
            self.done = 0;
            if let Some(checkpoint) = self.checkpoint {
                checkpoint.call0()?;
            }
        }
        Ok(())
    }
}
