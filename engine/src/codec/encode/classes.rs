//! Writes objects as maps of their fields.

use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyList, PySet, PyString};

use super::Encoder;
use crate::codec::plan::{Attributes, Class, Field, Model, Storage};
use crate::codec::wire::Item;
use crate::codec::{Outcome, Stop, is_one_of, require};

/// A field that is sent, with its value.
pub struct Found<'a, 'py> {
    field: &'a Field,
    value: Bound<'py, PyAny>,
}

/// What a pydantic model sends after its declared fields.
#[derive(Default)]
struct Rest<'a, 'py> {
    /// The fields that are sent although they were never set.
    unset: Vec<&'a Field>,
    /// A copy of the fields that the class does not declare, if there are any.
    extra: Option<Bound<'py, PyDict>>,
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
        self.write_object(class, object, start, &Rest::default())?;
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
        self.write_fields(class, start, &Rest::default())
    }

    fn model(&mut self, class: &'a Class, model: &Model, object: &Bound<'py, PyAny>) -> Outcome<()> {
        let py = self.py;
        let stored = match &model.content {
            Some(content) => content.bind(py).call1((object,))?,
            None => object.getattr(intern!(py, "__dict__"))?,
        };
        let start = self.fields.len();
        let rest = self.find_fields(class, model, object, stored.cast_exact()?)?;
        let Some(validation) = &model.validation else {
            return self.write_object(class, object, start, &rest);
        };
        // Validation comes last. The values are then known to have the planned types, so none has code of its own.
        if rest.extra.is_some() || model.content.is_some() {
            self.write_fields(class, start, &rest)?;
            self.lower_limits()?;
            validation.check.bind(py).call1((object,))?;
            Ok(())
        } else if validation.direct.is_some() {
            self.write_fields(class, start, &rest)
        } else {
            let sent = self.fields_as_dict(start)?;
            self.write_fields(class, start, &rest)?;
            let arrived = validation.validate.bind(py).call1((sent,))?;
            require(arrived.getattr(intern!(py, "__dict__"))?.eq(stored)?)
        }
    }

    /// Adds the declared fields that a model sends to `self.fields`, and returns what follows them.
    fn find_fields(
        &mut self,
        class: &'a Class,
        model: &Model,
        object: &Bound<'py, PyAny>,
        stored: &Bound<'py, PyDict>,
    ) -> Outcome<Rest<'a, 'py>> {
        let py = self.py;
        let given = object.getattr(intern!(py, "__pydantic_fields_set__"))?;
        let given = given.cast_exact::<PySet>()?;
        let has_only_sent_fields = model.content.is_some();
        let mut rest = Rest::default();
        for field in &class.fields {
            let name = field.name.bind(py);
            let Some(value) = stored.get_item(name)? else {
                require(has_only_sent_fields && field.may_be_absent)?;
                continue;
            };
            if field.is_optional && !given.contains(name)? {
                if !has_only_sent_fields && field.may_be_absent && is_default(model, field, &value)? {
                    continue;
                }
                rest.unset.push(field);
            }
            self.fields.push(Found { field, value });
        }
        let extra = object.getattr(intern!(py, "__pydantic_extra__"))?;
        if extra.is_truthy()? {
            // The iterator of the original would panic if another thread changed its size.
            rest.extra = Some(extra.cast_exact::<PyDict>()?.copy()?);
        }
        Ok(rest)
    }

    /// Writes the fields of an object. If its class has code, Python must check the object afterwards.
    #[inline]
    fn write_object(
        &mut self,
        class: &'a Class,
        object: &Bound<'py, PyAny>,
        start: usize,
        rest: &Rest<'a, 'py>,
    ) -> Outcome<()> {
        let Some(round_trip) = &class.round_trip else {
            return self.write_fields(class, start, rest);
        };
        let py = self.py;
        let content = self.fields_as_dict(start)?;
        if let Some(extra) = &rest.extra {
            content.set_item(&self.limits.extra_key, extra)?;
        }
        if !rest.unset.is_empty() {
            let names = PyList::new(py, rest.unset.iter().map(|field| &field.name))?;
            content.set_item(&self.limits.unset_key, names)?;
        }
        self.write_fields(class, start, rest)?;
        let checks = self.checks.get_or_insert_with(|| PyList::empty(py));
        checks.append((round_trip, object, content))?;
        self.lower_limits()
    }

    /// Applies the limits for a value with objects that Python checks.
    fn lower_limits(&mut self) -> Outcome<()> {
        self.is_checked_in_python = true;
        self.count(0)
    }

    fn fields_as_dict(&self, start: usize) -> Outcome<Bound<'py, PyDict>> {
        let dict = PyDict::new(self.py);
        for found in &self.fields[start..] {
            dict.set_item(&found.field.name, &found.value)?;
        }
        Ok(dict)
    }

    /// Writes the fields that were found since `start`, and what follows them.
    fn write_fields(&mut self, class: &'a Class, start: usize, rest: &Rest<'a, 'py>) -> Outcome<()> {
        let end = self.fields.len();
        let extra_count = rest.extra.as_ref().map_or(0, |extra| extra.len());
        let length = end - start + usize::from(!rest.unset.is_empty()) + extra_count;
        self.nested(Item::Map(length), |this| {
            this.fields[start..].reverse();
            for _ in start..end {
                let Some(Found { field, value }) = this.fields.pop() else {
                    return Err(Stop::Declined);
                };
                this.output.raw(&field.key)?;
                this.value(&this.plan[field.node], &value)?;
            }
            if !rest.unset.is_empty() {
                this.output.item(Item::Text(this.limits.unset_key.as_bytes()))?;
                this.output.item(Item::Array(rest.unset.len()))?;
                rest.unset.iter().try_for_each(|field| this.output.raw(&field.key))?;
            }
            match &rest.extra {
                Some(extra) => this.write_extra(class, extra),
                None => Ok(()),
            }
        })
    }

    /// Writes the fields that a class does not declare. Their names must not be taken.
    fn write_extra(&mut self, class: &'a Class, extra: &Bound<'py, PyDict>) -> Outcome<()> {
        let node = &self.plan[class.extra.ok_or(Stop::Declined)?];
        self.count(extra.len())?;
        for (name, value) in extra {
            let name = name.cast_exact::<PyString>()?.to_str()?;
            require(!class.reserves(name.as_bytes(), self.limits))?;
            self.output.item(Item::Text(name.as_bytes()))?;
            self.value(node, &value)?;
            self.count(0)?;
        }
        Ok(())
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
