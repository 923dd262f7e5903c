//! Writes objects as maps of their fields.

use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::{PyDict, PySet};

use super::Encoder;
use crate::codec::plan::{Attributes, Class, Field, Model, Storage};
use crate::codec::wire::Item;
use crate::codec::{Outcome, Stop, is_one_of, require};

/// A field that is sent, with its value.
pub struct Found<'a, 'py> {
    field: &'a Field,
    value: Bound<'py, PyAny>,
}

impl<'a, 'py> Encoder<'a, 'py> {
    pub(super) fn object(&mut self, class: &'a Class, value: &Bound<'py, PyAny>) -> Outcome<()> {
        require(is_one_of(&class.classes, value))?;
        match &class.storage {
            Storage::Attributes(attributes) => self.attributes(class, attributes, value),
            Storage::Items => self.items(class, value.cast_exact()?),
            Storage::Model(model) => self.model(class, model, value),
        }
    }

    fn attributes(&mut self, class: &'a Class, attributes: &Attributes, object: &Bound<'py, PyAny>) -> Outcome<()> {
        require(attributes.can_read)?;
        let start = self.fields.len();
        for field in &class.fields {
            let value = object.getattr(field.name.bind(self.py))?;
            if !(field.may_be_absent && value.is(&field.default)) {
                self.fields.push(Found { field, value });
            }
        }
        self.write_fields(start, &[])?;
        if let Some(check) = &attributes.check {
            check.bind(self.py).call1((object,))?;
        }
        Ok(())
    }

    fn items(&mut self, class: &'a Class, dict: &Bound<'py, PyDict>) -> Outcome<()> {
        let start = self.fields.len();
        for field in &class.fields {
            match dict.get_item(field.name.bind(self.py))? {
                Some(value) => self.fields.push(Found { field, value }),
                None => require(field.may_be_absent)?,
            }
        }
        require(self.fields.len() - start == dict.len())?;
        self.write_fields(start, &[])
    }

    fn model(&mut self, class: &'a Class, model: &Model, object: &Bound<'py, PyAny>) -> Outcome<()> {
        let py = self.py;
        require(!object.getattr(intern!(py, "__pydantic_extra__"))?.is_truthy()?)?;
        let stored = object.getattr(intern!(py, "__dict__"))?;
        let stored = stored.cast_exact::<PyDict>()?;
        let given = object.getattr(intern!(py, "__pydantic_fields_set__"))?;
        let given = given.cast_exact::<PySet>()?;
        let (start, mut unset) = (self.fields.len(), Vec::new());
        for field in &class.fields {
            let name = field.name.bind(py);
            let Some(value) = stored.get_item(name)? else {
                return Err(Stop::Declined);
            };
            if field.is_optional && !given.contains(name)? {
                if field.may_be_absent && is_default(model, field, &value)? {
                    continue;
                }
                unset.push(field);
            }
            self.fields.push(Found { field, value });
        }
        let sent = if model.direct.is_none() {
            Some(self.fields_as_dict(start)?)
        } else {
            None
        };
        self.write_fields(start, &unset)?;
        // This comes last: the values are known to have the planned types now, so that none has code of its own.
        if let Some(sent) = sent {
            let arrived = model.validate.bind(py).call1((sent,))?;
            require(arrived.getattr(intern!(py, "__dict__"))?.eq(stored)?)?;
        }
        Ok(())
    }

    fn fields_as_dict(&self, start: usize) -> Outcome<Bound<'py, PyDict>> {
        let dict = PyDict::new(self.py);
        for found in &self.fields[start..] {
            dict.set_item(&found.field.name, &found.value)?;
        }
        Ok(dict)
    }

    /// Writes the fields that were found since `start`, and the names of those among them that were never set.
    fn write_fields(&mut self, start: usize, unset: &[&Field]) -> Outcome<()> {
        let end = self.fields.len();
        self.nested(Item::Map(end - start + usize::from(!unset.is_empty())), |this| {
            this.fields[start..].reverse();
            for _ in start..end {
                let Some(Found { field, value }) = this.fields.pop() else {
                    return Err(Stop::Declined);
                };
                this.output.raw(&field.key)?;
                this.value(&this.plan[field.node], &value)?;
            }
            if !unset.is_empty() {
                this.output.item(Item::Text(this.limits.unset_key.as_bytes()))?;
                this.output.item(Item::Array(unset.len()))?;
                unset.iter().try_for_each(|field| this.output.raw(&field.key))?;
            }
            Ok(())
        })
    }
}

fn is_default(model: &Model, field: &Field, value: &Bound<'_, PyAny>) -> PyResult<bool> {
    Ok(value.is(&field.default)
        || model
            .is_default
            .bind(value.py())
            .call1((value, &field.default))?
            .is_truthy()?)
}
