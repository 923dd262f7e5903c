//! Copies and compares the values that the code of a class gets, faster than `rpcnet/_core/codec/copies.py`.
//!
//! It only knows lists, tuples, dicts and objects with plain attributes, and passes every other value to the functions
//! of that file. It never repeats their work, so they run the code of the application as often as without it.

use std::collections::HashMap;

use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyList, PySet, PyString, PyTuple, PyType};

use super::blank::{Blank, Unfinished};
use super::pace::Pace;
use super::plan::{each, get};

type Object<'py> = Bound<'py, PyAny>;

/// Deeper values are left to Python, which notices when its stack is full.
const MAX_DEPTH: usize = 64;

/// Mirrors `Layout` in `plans.py`.
struct Layout {
    /// Keeps the address of the class in use.
    class: Py<PyType>,
    names: Vec<Py<PyString>>,
    slots: Vec<Py<PyString>>,
    has_dict: bool,
    is_in_dict: bool,
    blank: Option<Blank>,
    new: Py<PyAny>,
}

/// Follows the plan `Copying`.
#[pyclass(frozen, module = "rpcnet._net.quic._native")]
pub struct Copier {
    immutable: Vec<Py<PyType>>,
    /// By the address of the class.
    layouts: HashMap<usize, Layout>,
    copied: Py<PyAny>,
    difference: Py<PyAny>,
    checkpoint: Py<PyAny>,
}

#[pymethods]
impl Copier {
    /// Returns a deep copy, and notes the original of each list, dict and object by the id of its copy.
    #[pyo3(signature = (value, originals, /))]
    fn copied<'py>(&self, value: &Object<'py>, originals: &Bound<'py, PyDict>) -> PyResult<Object<'py>> {
        self.walk(value.py()).copy(value, originals, 0)
    }

    /// Returns the path of the first difference between two values, if they have one.
    #[pyo3(signature = (one, other, /))]
    fn difference<'py>(&self, one: &Object<'py>, other: &Object<'py>) -> PyResult<Option<Object<'py>>> {
        self.walk(one.py()).compare(one, other, 0)
    }
}

impl Copier {
    pub fn read(plan: &Object<'_>) -> PyResult<Self> {
        let layouts = each(plan, "layouts", |layout| {
            Ok(Layout {
                class: get(layout, "cls")?,
                names: get(layout, "names")?,
                slots: get(layout, "slots")?,
                has_dict: get(layout, "has_dict")?,
                is_in_dict: get(layout, "is_in_dict")?,
                blank: Blank::of(get(layout, "cls")?),
                new: get(layout, "new")?,
            })
        })?;
        Ok(Self {
            immutable: get(plan, "immutable")?,
            layouts: layouts
                .into_iter()
                .map(|one| (one.class.as_ptr() as usize, one))
                .collect(),
            copied: get(plan, "copied")?,
            difference: get(plan, "difference")?,
            checkpoint: get(plan, "checkpoint")?,
        })
    }

    fn walk<'a, 'py>(&'a self, py: Python<'py>) -> Walk<'a, 'py> {
        Walk {
            py,
            plan: self,
            pace: Pace::new(Some(self.checkpoint.bind(py))),
        }
    }

    fn is_immutable(&self, value: &Object<'_>) -> bool {
        let class = value.get_type_ptr().cast();
        self.immutable.iter().any(|one| one.as_ptr() == class)
    }

    fn are_immutable(&self, dict: &Bound<'_, PyDict>) -> bool {
        dict.iter().all(|(_, value)| self.is_immutable(&value))
    }

    fn layout_of(&self, value: &Object<'_>) -> Option<&Layout> {
        self.layouts.get(&(value.get_type_ptr() as usize))
    }
}

/// One copy or comparison.
struct Walk<'a, 'py> {
    py: Python<'py>,
    plan: &'a Copier,
    pace: Pace<'a, 'py>,
}

impl<'py> Walk<'_, 'py> {
    fn copy(&mut self, value: &Object<'py>, originals: &Bound<'py, PyDict>, depth: usize) -> PyResult<Object<'py>> {
        self.pace.step()?;
        if self.plan.is_immutable(value) {
            return Ok(value.clone());
        }
        if let Ok(dict) = value.cast_exact::<PyDict>() {
            self.pace.steps(dict.len())?; // its immutable values take no steps of their own
        }
        match self.known_copy(value, originals, depth + 1)? {
            Some(made) if made.is_exact_instance_of::<PyTuple>() => Ok(made),
            Some(made) => originals.set_item(made.as_ptr() as usize, value).map(|()| made),
            None => self.plan.copied.bind(self.py).call1((value, originals)),
        }
    }

    /// Returns None, without any effect, for a value that only Python can copy.
    fn known_copy(
        &mut self,
        value: &Object<'py>,
        originals: &Bound<'py, PyDict>,
        depth: usize,
    ) -> PyResult<Option<Object<'py>>> {
        let (py, plan) = (self.py, self.plan);
        let mut copy = |inner: &Object<'py>| self.copy(inner, originals, depth);
        if depth > MAX_DEPTH {
            Ok(None)
        } else if is_sequence(value) {
            let made = PyList::empty(py);
            value.try_iter()?.try_for_each(|inner| made.append(copy(&inner?)?))?;
            let is_list = value.is_exact_instance_of::<PyList>();
            Ok(Some(if is_list {
                made.into_any()
            } else {
                made.as_sequence().to_tuple()?.into_any()
            }))
        } else if let Ok(dict) = value.cast_exact::<PyDict>() {
            let made = dict.copy()?;
            let mutable: Vec<_> = made.iter().filter(|(_, inner)| !plan.is_immutable(inner)).collect();
            for (key, inner) in mutable {
                made.set_item(key, copy(&inner)?)?;
            }
            Ok(Some(made.into_any()))
        } else if let Some(layout) = plan.layout_of(value) {
            let stored = layout.has_dict.then(|| dict_of(value)?.copy()).transpose()?;
            let is_flat = stored.as_ref().is_some_and(|stored| plan.are_immutable(stored));
            let names = if is_flat && layout.is_in_dict {
                &[]
            } else {
                &layout.names[..]
            };
            let (Some(slots), Some(fields)) = (attributes(value, &layout.slots), attributes(value, names)) else {
                return Ok(None);
            };
            let made = match &layout.blank {
                Some(blank) => blank.create(py)?,
                None => Unfinished(layout.new.bind(py).call1((value,))?),
            };
            for (name, inner) in layout.slots.iter().zip(&slots) {
                made.set(name.bind(py), shallow(inner)?.as_ref().unwrap_or(inner))?;
            }
            if let Some(stored) = stored {
                if !is_flat {
                    copy_containers(&stored)?;
                }
                made.set(intern!(py, "__dict__"), &stored)?;
            }
            for (name, inner) in names.iter().zip(&fields) {
                if !plan.is_immutable(inner) {
                    made.set(name.bind(py), &copy(inner)?)?;
                }
            }
            Ok(Some(made.0))
        } else {
            Ok(None)
        }
    }

    fn compare(&mut self, one: &Object<'py>, other: &Object<'py>, depth: usize) -> PyResult<Option<Object<'py>>> {
        self.pace.step()?;
        if one.is(other) {
            return Ok(None);
        }
        if depth < MAX_DEPTH && one.get_type_ptr() == other.get_type_ptr() {
            // Validators often return an equal scalar. Python decides about the others, such as NaN.
            if self.plan.is_immutable(one) && one.eq(other).unwrap_or(false) {
                return Ok(None);
            }
            if is_sequence(one) && one.len()? == other.len()? {
                for (index, pair) in one.try_iter()?.zip(other.try_iter()?).enumerate() {
                    if let Some(path) = self.compare(&pair.0?, &pair.1?, depth + 1)? {
                        return inside("[{}]{}", &index.into_pyobject(self.py)?.into_any(), &path);
                    }
                }
                return Ok(None);
            }
            if let Some((keys, first, second)) = values_by_key(one, other) {
                self.pace.steps(one.len()?)?; // its identical values take no steps of their own
                return self.compare_each("[{!r:.40}]{}", keys.iter(), &first, &second, depth);
            }
            if let Some(Layout { names, is_in_dict, .. }) = self.plan.layout_of(one) {
                if *is_in_dict && are_identical(&dict_of(one)?, &dict_of(other)?) {
                    return Ok(None);
                }
                if let (Some(first), Some(second)) = (attributes(one, names), attributes(other, names)) {
                    let py = self.py;
                    let names = names.iter().map(|name| name.bind(py).as_any());
                    return self.compare_each(".{}{}", names, &first, &second, depth);
                }
            }
        }
        self.plan
            .difference
            .bind(self.py)
            .call1((one, other))?
            .extract()
            .map_err(Into::into)
    }

    /// Compares the values of two dicts or objects. `form` joins the step to a value with the path inside it.
    fn compare_each<'b>(
        &mut self,
        form: &str,
        steps: impl Iterator<Item = &'b Object<'py>>,
        first: &[Object<'py>],
        second: &[Object<'py>],
        depth: usize,
    ) -> PyResult<Option<Object<'py>>>
    where
        'py: 'b,
    {
        for (step, (one, other)) in steps.zip(first.iter().zip(second)) {
            if let Some(path) = self.compare(one, other, depth + 1)? {
                return inside(form, step, &path);
            }
        }
        Ok(None)
    }
}

fn is_sequence(value: &Object<'_>) -> bool {
    value.is_exact_instance_of::<PyList>() || value.is_exact_instance_of::<PyTuple>()
}

/// Returns None if one of the attributes is not set.
fn attributes<'py>(object: &Object<'py>, names: &[Py<PyString>]) -> Option<Vec<Object<'py>>> {
    names.iter().map(|name| object.getattr(name).ok()).collect()
}

fn dict_of<'py>(object: &Object<'py>) -> PyResult<Bound<'py, PyDict>> {
    Ok(object.getattr(intern!(object.py(), "__dict__"))?.cast_into()?)
}

/// Replaces the lists, dicts and sets in a new dict by shallow copies.
fn copy_containers(dict: &Bound<'_, PyDict>) -> PyResult<()> {
    for (name, inner) in dict.iter() {
        if let Some(inner) = shallow(&inner)? {
            dict.set_item(name, inner)?; // the size stays, so the iterator can go on
        }
    }
    Ok(())
}

/// Returns whether two dicts have the same objects as keys and values, in the same order.
fn are_identical(one: &Bound<'_, PyDict>, other: &Bound<'_, PyDict>) -> bool {
    let mut pairs = one.iter().zip(other.iter());
    one.len() == other.len() && pairs.all(|(first, second)| first.0.is(&second.0) && first.1.is(&second.1))
}

/// Returns the copy of a list, a dict or a set; None for other values.
fn shallow<'py>(value: &Object<'py>) -> PyResult<Option<Object<'py>>> {
    let is_container = value.is_exact_instance_of::<PyList>()
        || value.is_exact_instance_of::<PyDict>()
        || value.is_exact_instance_of::<PySet>();
    is_container
        .then(|| value.call_method0(intern!(value.py(), "copy")))
        .transpose()
}

type Columns<'py> = (Vec<Object<'py>>, Vec<Object<'py>>, Vec<Object<'py>>);

/// Returns the keys under which two dicts have different objects, and these objects.
///
/// The result is None unless the dicts have the same keys in the same order.
fn values_by_key<'py>(one: &Object<'py>, other: &Object<'py>) -> Option<Columns<'py>> {
    let (one, other) = (one.cast_exact::<PyDict>().ok()?, other.cast_exact::<PyDict>().ok()?);
    if one.len() != other.len() {
        return None;
    }
    let mut columns = Columns::default();
    for ((key, first), (other_key, second)) in one.iter().zip(other.iter()) {
        if !is_same_key(&key, &other_key) {
            return None;
        }
        if !first.is(&second) {
            columns.0.push(key);
            columns.1.push(first);
            columns.2.push(second);
        }
    }
    Some(columns)
}

/// Compares two keys without running any code of their classes.
fn is_same_key(one: &Object<'_>, other: &Object<'_>) -> bool {
    let is_text = |key: &Object<'_>| key.is_exact_instance_of::<PyString>();
    one.is(other) || (is_text(one) && is_text(other) && one.eq(other).unwrap_or(false))
}

fn inside<'py>(form: &str, step: &Object<'py>, path: &Object<'py>) -> PyResult<Option<Object<'py>>> {
    let py = step.py();
    PyString::new(py, form)
        .call_method1(intern!(py, "format"), (step, path))
        .map(Some)
}
