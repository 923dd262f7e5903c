//! Turns a panic in quinn into an error, so that it ends one connection instead of the process.

use std::panic::{AssertUnwindSafe, catch_unwind};

use pyo3::PyErr;
use pyo3::exceptions::PyRuntimeError;

/// The message of a panic. Python gets it as a `RuntimeError`.
#[derive(Clone, Debug, PartialEq)]
pub struct Panic(String);

pub fn catch_panic<T>(run: impl FnOnce() -> T) -> Result<T, Panic> {
    catch_unwind(AssertUnwindSafe(run)).map_err(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).into()));
        Panic(text.unwrap_or_else(|| "no message".into()))
    })
}

impl From<Panic> for PyErr {
    fn from(Panic(text): Panic) -> Self {
        PyRuntimeError::new_err(format!("panic in the native engine: {text}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_becomes_an_error_with_its_message() {
        let number = std::hint::black_box(7);
        assert_eq!(catch_panic(|| number), Ok(7));
        assert_eq!(catch_panic(|| panic!("fixed")), Err::<(), _>(Panic("fixed".into())));
        assert_eq!(
            catch_panic(|| panic!("at {number}")),
            Err::<(), _>(Panic("at 7".into()))
        );
    }
}
