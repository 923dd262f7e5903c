//! Creates objects from maps of their fields, which must be known and in the order of the class.

use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyList, PySet, PyString, PyTuple};

use super::{Decoder, Object};
use crate::codec::plan::{Attributes, Class, Direct, Field, Missing, Model, Storage, Validation};
use crate::codec::wire::Item;
use crate::codec::{Outcome, Stop, require};

impl<'a, 'py> Decoder<'a, 'py> {
    pub(super) fn object(&mut self, class: &'a Class) -> Outcome<Object<'py>> {
        let (length, start) = (self.map_length()?, self.fields.len());
        let object = match &class.storage {
            Storage::Attributes(Attributes { build: None, .. }) | Storage::Model(Model { validation: None, .. }) => {
                Err(Stop::Declined)
            }
            Storage::Attributes(attributes) => self.nested(|this| {
                require(this.read_fields(class, length)? == length)?;
                this.construct(class, attributes, start)
            }),
            Storage::Items => self.nested(|this| {
                let others = length - this.read_fields(class, length)?;
                Ok(this.with_extra(class, start, others)?.into_any())
            }),
            Storage::Model(Model {
                validation: Some(validation),
                ..
            }) => self.nested(|this| {
                let others = length - this.read_fields(class, length)?;
                this.model(class, validation, start, others)
            }),
        };
        self.fields.truncate(start);
        object
    }

    /// Adds an entry for each field to `self.fields`, and returns how many of them were sent.
    fn read_fields(&mut self, class: &'a Class, length: usize) -> Outcome<usize> {
        let mut count = 0;
        for field in &class.fields {
            if count < length && self.input.skip(&field.key) {
                let value = self.value(&self.plan[field.node])?;
                self.fields.push(Some(value));
                count += 1;
            } else {
                require(field.if_missing != Missing::Decline)?;
                self.fields.push(None);
            }
        }
        Ok(count)
    }

    /// Reads the list of the fields that were sent although they were never set.
    fn unset_fields(&mut self, class: &'a Class, start: usize) -> Outcome<Vec<&'a Field>> {
        self.input.item()?; // the key
        let length = self.array_length()?;
        self.nested(|this| {
            let mut unset = Vec::new();
            for (field, value) in class.fields.iter().zip(&this.fields[start..]) {
                if unset.len() < length && field.is_optional && value.is_some() && this.input.skip(&field.key) {
                    unset.push(field);
                }
            }
            require(unset.len() == length)?;
            Ok(unset)
        })
    }

    fn sent_fields(&self, class: &Class, start: usize) -> Outcome<Bound<'py, PyDict>> {
        let dict = PyDict::new(self.py);
        for (field, value) in class.fields.iter().zip(&self.fields[start..]) {
            if let Some(value) = value {
                dict.set_item(&field.name, value)?;
            }
        }
        Ok(dict)
    }

    /// Returns the fields that were sent, after reading `count` further fields, which the class must not declare.
    fn with_extra(&mut self, class: &'a Class, start: usize, count: usize) -> Outcome<Bound<'py, PyDict>> {
        let fields = self.sent_fields(class, start)?;
        if count == 0 {
            return Ok(fields);
        }
        let node = &self.plan[class.extra.ok_or(Stop::Declined)?];
        let extra = PyDict::new(self.py);
        for _ in 0..count {
            let Item::Text(name) = self.input.item()? else {
                return Err(Stop::Declined);
            };
            require(!class.reserves(name, self.limits))?;
            extra.set_item(PyString::from_bytes(self.py, name)?, self.value(node)?)?;
        }
        require(extra.len() == count)?;
        fields.set_item(&self.limits.extra_key, extra)?;
        Ok(fields)
    }

    /// Returns whether each field was sent, or has a default that all objects share.
    fn is_complete(&self, class: &Class, start: usize) -> bool {
        let mut fields = class.fields.iter().zip(&self.fields[start..]);
        fields.all(|(field, value)| value.is_some() || field.if_missing == Missing::UseDefault)
    }

    fn construct(&self, class: &Class, attributes: &Attributes, start: usize) -> Outcome<Object<'py>> {
        let py = self.py;
        if self.is_complete(class, start) {
            let values = self.fields[start..].iter().zip(&class.fields);
            let values = values.map(|(value, field)| value.as_ref().unwrap_or(field.default.bind(py)));
            if let Some(blank) = &attributes.blank {
                let object = blank.create(py)?;
                values
                    .zip(&class.fields)
                    .try_for_each(|(value, field)| object.set(field.name.bind(py), value))?;
                return Ok(object.0);
            }
            if let Some(constructor) = &attributes.constructor {
                return Ok(constructor.bind(py).call1(PyTuple::new(py, values)?)?);
            }
        }
        let build = attributes.build.as_ref().ok_or(Stop::Declined)?;
        Ok(build.bind(py).call1((self.sent_fields(class, start)?,))?)
    }

    /// Reads the `others` entries that follow the declared fields of a model, and creates it.
    fn model(
        &mut self,
        class: &'a Class,
        validation: &Validation,
        start: usize,
        others: usize,
    ) -> Outcome<Object<'py>> {
        let py = self.py;
        let lists_unset = others > 0 && self.input.peek()? == Item::Text(self.limits.unset_key.as_bytes());
        let (unset, extra_count) = if lists_unset {
            (self.unset_fields(class, start)?, others - 1)
        } else {
            (Vec::new(), others)
        };
        if extra_count > 0 {
            let content = self.with_extra(class, start, extra_count)?;
            let names = PyList::new(py, unset.iter().map(|field| &field.name))?;
            content.set_item(&self.limits.unset_key, names)?;
            return Ok(validation.build.bind(py).call1((content,))?);
        }
        let object = match &validation.direct {
            Some(direct) if self.is_complete(class, start) => self.without_validation(class, direct, start)?,
            _ => validation.validate.bind(py).call1((self.sent_fields(class, start)?,))?,
        };
        if !unset.is_empty() {
            let given = object.getattr(intern!(py, "__pydantic_fields_set__"))?;
            for field in unset {
                given.cast_exact::<PySet>()?.discard(&field.name)?;
            }
        }
        Ok(object)
    }

    /// Creates a model in the way that `pickle` does.
    fn without_validation(&self, class: &Class, direct: &Direct, start: usize) -> Outcome<Object<'py>> {
        let py = self.py;
        let stored = direct.defaults.bind(py).copy()?;
        let given = direct.names.bind(py).call_method0(intern!(py, "copy"))?;
        for (field, value) in class.fields.iter().zip(&self.fields[start..]) {
            match value {
                Some(value) => stored.set_item(&field.name, value)?,
                None => require(given.cast_exact::<PySet>()?.discard(&field.name)?)?,
            }
        }
        let (object, none) = (direct.blank.create(py)?, py.None().into_bound(py));
        object.set(intern!(py, "__dict__"), &stored)?;
        object.set(intern!(py, "__pydantic_fields_set__"), &given)?;
        object.set(intern!(py, "__pydantic_extra__"), &none)?;
        object.set(intern!(py, "__pydantic_private__"), &none)?;
        Ok(object.0)
    }
}
