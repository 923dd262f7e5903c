//! Creates objects without calling their class, as `pickle` does. This is the only unsafe code of the codec.
//!
//! PyO3 has no safe form of `object.__new__` and `object.__setattr__`. Calling them or the constructor through the
//! interpreter makes decoding take 1.3 times as long for pydantic models, and 3 times for frozen dataclasses.

use std::ptr::null_mut;

use pyo3::ffi;
use pyo3::prelude::*;
use pyo3::types::{PyString, PyTuple, PyType};

/// A class whose objects `object.__new__` creates.
pub struct Blank {
    class: Py<PyType>,
    new: ffi::newfunc,
}

impl Blank {
    /// Returns None if another function creates the objects of the class.
    pub fn of(class: Bound<'_, PyType>) -> Option<Self> {
        let object = class.py().get_type::<PyAny>();
        // SAFETY: both are live types, and since Python 3.10 the slots of every type can be read.
        let [own, plain] =
            [&class, &object].map(|one| unsafe { ffi::PyType_GetSlot(one.as_type_ptr(), ffi::Py_tp_new) });
        if own != plain || own.is_null() {
            return None;
        }
        // SAFETY: this slot holds a `newfunc`, which is part of the interpreter.
        let new = unsafe { std::mem::transmute::<*mut std::ffi::c_void, ffi::newfunc>(own) };
        Some(Self {
            class: class.unbind(),
            new,
        })
    }

    /// Returns an object without attributes.
    #[inline]
    pub fn create<'py>(&self, py: Python<'py>) -> PyResult<Unfinished<'py>> {
        let arguments = PyTuple::empty(py);
        // SAFETY: `of` has checked that this function creates the objects of the class, whose layout cannot change. It
        // returns a new reference, or null with an exception.
        let object = unsafe {
            Bound::from_owned_ptr_or_err(
                py,
                (self.new)(self.class.as_ptr().cast(), arguments.as_ptr(), null_mut()),
            )
        };
        object.map(Unfinished)
    }
}

/// A new object, usually from [`Blank::create`].
pub struct Unfinished<'py>(pub Bound<'py, PyAny>);

impl<'py> Unfinished<'py> {
    /// Sets an attribute, without the `__setattr__` of the class.
    #[inline]
    pub fn set(&self, name: &Bound<'py, PyString>, value: &Bound<'py, PyAny>) -> PyResult<()> {
        // SAFETY: all three are live objects, and the function takes no reference away. It only uses the
        // descriptors and the dict of the object, whatever its class.
        match unsafe { ffi::PyObject_GenericSetAttr(self.0.as_ptr(), name.as_ptr(), value.as_ptr()) } {
            0 => Ok(()),
            _ => Err(PyErr::fetch(self.0.py())),
        }
    }
}
