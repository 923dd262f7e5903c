//! The native codec: converts between Python objects and CBOR in one pass, led by a plan from the annotations.
//!
//! The rules of this module:
//!
//! * The Python codec in `rpcnet/_core/codec` is the reference. This one gives the same bytes and values, or
//!   declines. It reports no errors of its own: the Python codec then converts the same value.
//! * It runs no code of the application, so it may decline at any point without a visible effect.
//!   Such code runs afterwards: a sender gets a list of the objects that it must still check (`rebuilding.py`), and a
//!   receiver gets the fields from which it creates the objects (`split.py`).
//! * It holds the interpreter lock. During a long conversion it calls a Python function at intervals, which lets other
//!   threads run and may end the work.

mod blank;
mod copies;
mod decode;
mod encode;
mod keys;
mod leaves;
mod pace;
mod plan;
mod wire;
mod zones;

use pyo3::exceptions::PyException;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyString};

pub use copies::Copier;
use decode::Decoder;
use encode::Encoder;
use pace::Pace;
use plan::Plan;

/// Why a conversion has ended without a result.
#[derive(Debug)]
enum Stop {
    /// The value or the message is invalid, or only the Python codec knows what to do with it.
    Declined,
    /// The value is too large to be encoded without pauses.
    Bulky,
    /// A Python function has raised an exception.
    Raised(Box<PyErr>),
}

impl From<PyErr> for Stop {
    fn from(error: PyErr) -> Self {
        Self::Raised(Box::new(error))
    }
}

impl From<pyo3::CastError<'_, '_>> for Stop {
    fn from(_: pyo3::CastError<'_, '_>) -> Self {
        Self::Declined
    }
}

type Outcome<T> = Result<T, Stop>;

/// Declines unless a condition holds.
fn require(condition: bool) -> Outcome<()> {
    if condition { Ok(()) } else { Err(Stop::Declined) }
}

/// Returns whether a value has exactly one of these classes.
#[inline]
fn is_one_of(classes: &[Py<PyAny>], value: &Bound<'_, PyAny>) -> bool {
    classes
        .iter()
        .any(|class| class.as_ptr() == value.get_type_ptr().cast())
}

/// The limits of a conversion; `rpcnet/_core/codec/native.py` describes them.
#[derive(FromPyObject)]
struct Limits {
    max_depth: usize,
    max_bytes: usize,
    long_string_bytes: usize,
    long_message_bytes: usize,
    bulky_elements: usize,
    bulky_bytes: usize,
    checked_elements: usize,
    checked_bytes: usize,
    many_elements: usize,
    max_sorted: usize,
    max_collisions: usize,
    steps_per_key: usize,
    unset_key: String,
    extra_key: Py<PyString>,
    zones_end: Vec<u8>,
    reads_zones: bool,
    encoded: Py<PyAny>,
    bulky: Py<PyAny>,
    checkpoint: Py<PyAny>,
}

/// Converts the values of one annotation.
#[pyclass(frozen, module = "rpcnet._net.quic._native")]
pub struct Codec {
    plan: Plan,
    limits: Limits,
}

#[pymethods]
impl Codec {
    #[new]
    fn new(plan: &Bound<'_, PyAny>, limits: Limits) -> PyResult<Self> {
        Ok(Self {
            plan: Plan::read(plan)?,
            limits,
        })
    }

    /// Returns the bytes of a value, or `NotImplemented`. Raises `Bulky` for a bulky value unless it may block.
    ///
    /// If objects in the value must still be checked, the result is a pair of the bytes and a list of these checks.
    #[pyo3(signature = (value, may_block, /))]
    fn encode<'py>(&self, value: &Bound<'py, PyAny>, may_block: bool) -> PyResult<Bound<'py, PyAny>> {
        let py = value.py();
        let pace = Pace::new(may_block.then(|| self.limits.checkpoint.bind(py)));
        let message = Encoder::new(py, &self.plan, &self.limits, pace).message(value);
        let result = message.and_then(|(body, checks)| {
            let body = new_bytes(py, &body)?;
            Ok(match checks {
                Some(checks) => (body, checks).into_pyobject(py)?.into_any(),
                None => body.into_any(),
            })
        });
        self.finish(py, result)
    }

    /// Returns the bytes of a value inside a message, the number of its elements and its checks, or `NotImplemented`.
    #[pyo3(signature = (value, /))]
    fn encode_piece<'py>(&self, value: &Bound<'py, PyAny>) -> PyResult<Bound<'py, PyAny>> {
        let py = value.py();
        let piece = match Encoder::new(py, &self.plan, &self.limits, Pace::new(None)).piece(value) {
            Err(Stop::Bulky) => Err(Stop::Declined),
            other => other.and_then(|(data, count, checks)| {
                Ok((new_bytes(py, &data)?, count, checks).into_pyobject(py)?.into_any())
            }),
        };
        self.finish(py, piece)
    }

    /// Returns the copier for a plan.
    #[staticmethod]
    #[pyo3(signature = (plan, /))]
    fn copier(plan: &Bound<'_, PyAny>) -> PyResult<Copier> {
        Copier::read(plan)
    }

    /// Returns the value in a message, or `NotImplemented`.
    #[pyo3(signature = (body, /))]
    fn decode<'py>(&self, py: Python<'py>, body: &[u8]) -> PyResult<Bound<'py, PyAny>> {
        let pace = Pace::new(Some(self.limits.checkpoint.bind(py)));
        self.finish(py, Decoder::new(py, &self.plan, &self.limits, pace, body).message())
    }
}

impl Codec {
    fn finish<'py>(&self, py: Python<'py>, outcome: Outcome<Bound<'py, PyAny>>) -> PyResult<Bound<'py, PyAny>> {
        match outcome {
            Ok(result) => Ok(result),
            Err(Stop::Bulky) => Err(PyErr::from_value(self.limits.bulky.bind(py).call0()?)),
            // Ctrl-C, or nobody waits for the result any more.
            Err(Stop::Raised(error)) if !error.is_instance_of::<PyException>(py) => Err(*error),
            Err(Stop::Declined | Stop::Raised(_)) => Ok(py.NotImplemented().into_bound(py)),
        }
    }
}

/// Copies bytes into Python. `PyBytes::new` is faster, but panics if there is not enough memory.
fn new_bytes<'py>(py: Python<'py>, data: &[u8]) -> PyResult<Bound<'py, PyBytes>> {
    if data.len() <= 1 << 20 {
        return Ok(PyBytes::new(py, data));
    }
    PyBytes::new_with(py, data.len(), |target| {
        target.copy_from_slice(data);
        Ok(())
    })
}
