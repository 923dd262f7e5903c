//! Cuts the bytes of a stream into frames: the twin of `split_frames` in `rpcnet/_core/calls/framing.py`.
//!
//! It keeps no state and reports no errors. It stops before whatever is incomplete, long or invalid, and leaves that
//! to the reader in Python.

use pyo3::prelude::*;
use pyo3::types::PyList;

const HEADER_BYTES: usize = 15;

/// The kind, the call id, the numbers `a` and `b`, and the body.
type Fields<'a> = (u8, u32, u16, u32, &'a [u8]);

/// Returns the frame at the start of some bytes, if it is complete.
fn first_frame(data: &[u8]) -> Option<Fields<'_>> {
    let (length, rest) = data.split_first_chunk()?;
    let (kind, rest) = rest.split_first()?;
    let (call_id, rest) = rest.split_first_chunk()?;
    let (a, rest) = rest.split_first_chunk()?;
    let (b, rest) = rest.split_first_chunk()?;
    let length = usize::try_from(u32::from_be_bytes(*length)).ok()?;
    Some((
        *kind,
        u32::from_be_bytes(*call_id),
        u16::from_be_bytes(*a),
        u32::from_be_bytes(*b),
        rest.get(..length)?,
    ))
}

/// Returns the frames from an offset on that are complete and within the limits, and the offset after them.
#[pyfunction]
#[pyo3(signature = (data, offset, max_body_bytes, max_kind, /))]
pub fn split_frames<'py>(
    py: Python<'py>,
    data: &[u8],
    mut offset: usize,
    max_body_bytes: usize,
    max_kind: u8,
) -> PyResult<(Bound<'py, PyList>, usize)> {
    let frames = PyList::empty(py);
    while let Some(fields) = data.get(offset..).and_then(first_frame) {
        let (kind, .., body) = fields;
        if kind > max_kind || body.len() > max_body_bytes {
            break;
        }
        frames.append(fields)?;
        offset += HEADER_BYTES + body.len();
    }
    Ok((frames, offset))
}
