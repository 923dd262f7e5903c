//! Writes Python objects as CBOR. Only objects of exactly the planned types are accepted.

mod classes;

use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyBytes, PyDict, PyFloat, PyFrozenSet, PyInt, PyList, PySet, PyString, PyTuple};

use super::decode::Decoder;
use super::keys::SentKeys;
use super::leaves::{Uuid, datetime_text};
use super::pace::Pace;
use super::plan::{Choice, Leaf, Node, NodeId, Plan, Union};
use super::wire::{Item, Kind, Writer};
use super::zones::SentZones;
use super::{Limits, Outcome, Stop, is_one_of, require};

/// Integers up to this size are floats without rounding.
const MAX_EXACT_FLOAT: u64 = 1 << 53;

/// The objects that Python must check before their bytes are sent, inner objects first; None if there are none.
type Checks<'py> = Option<Bound<'py, PyList>>;

pub struct Encoder<'a, 'py> {
    py: Python<'py>,
    plan: &'a Plan,
    limits: &'a Limits,
    pace: Pace<'a, 'py>,
    output: Writer,
    /// How many containers are open.
    depth: usize,
    /// The elements of all lists, sets and dicts so far, and the values of types that contain themselves.
    elements: usize,
    /// The fields of the open objects that have not been written yet.
    fields: Vec<classes::Found<'a, 'py>>,
    /// None until a datetime has a zone that is not fixed.
    zones: Option<Box<SentZones<'py>>>,
    checks: Checks<'py>,
    /// Whether Python checks any object, now or afterwards. That is slow, so the value is bulky much earlier.
    is_checked_in_python: bool,
}

impl<'a, 'py> Encoder<'a, 'py> {
    pub fn new(py: Python<'py>, plan: &'a Plan, limits: &'a Limits, pace: Pace<'a, 'py>) -> Self {
        let output = Writer::new(limits.max_bytes);
        Self {
            py,
            plan,
            limits,
            pace,
            output,
            depth: 0,
            elements: 0,
            fields: Vec::new(),
            zones: None,
            checks: None,
            is_checked_in_python: false,
        }
    }

    /// Returns the bytes, and the checks that must pass before they are sent.
    pub fn message(mut self, value: &Bound<'py, PyAny>) -> Outcome<(Vec<u8>, Checks<'py>)> {
        self.value(&self.plan[self.plan.root], value)?;
        if let Some(zones) = &self.zones {
            zones.append_to(&mut self.output, &self.limits.zones_end, &mut self.pace)?;
        }
        Ok((self.output.into_bytes(), self.checks))
    }

    /// Also returns the number of elements. Zones are declined, because they follow the whole message.
    pub fn piece(mut self, value: &Bound<'py, PyAny>) -> Outcome<(Vec<u8>, usize, Checks<'py>)> {
        self.value(&self.plan[self.plan.root], value)?;
        require(!self.zones.is_some_and(|zones| zones.has_any_since(0)))?;
        Ok((self.output.into_bytes(), self.elements, self.checks))
    }

    #[inline]
    fn value(&mut self, node: &'a Node, value: &Bound<'py, PyAny>) -> Outcome<()> {
        self.pace.step()?;
        match node {
            Node::Plain(kind) => self.plain(*kind, value),
            _ => self.composite(node, value),
        }
    }

    fn composite(&mut self, node: &'a Node, value: &Bound<'py, PyAny>) -> Outcome<()> {
        let plan = self.plan;
        match node {
            Node::Unsupported => Err(Stop::Declined),
            Node::Plain(kind) => self.plain(*kind, value),
            Node::AnyScalar => self.scalar(value),
            Node::Any => self.any(value),
            Node::Choice(choice) => self.choice(choice, value),
            Node::Leaf(leaf) => self.leaf(leaf, value),
            Node::Datetime {
                leaf, fixed, key_of, ..
            } => {
                require(is_one_of(&leaf.classes, value))?;
                match datetime_text(value, fixed)? {
                    Some(text) => self.output.item(Item::Text(&text)),
                    None => {
                        let start = self.output.written().len();
                        self.zones.get_or_insert_with(Box::default).note(start, value, key_of)?;
                        self.plain(Kind::Text, &value.call_method0(intern!(self.py, "isoformat"))?)
                    }
                }
            }
            Node::Uuid(uuid) => {
                require(is_one_of(std::slice::from_ref(&uuid.class), value))?;
                self.plain(Kind::Bytes, &Uuid::bytes(value)?)
            }
            Node::Array { class, write, .. } => self.typed_array(class, write, value),
            Node::Checked { inner, .. } => self.value(&plan[*inner], value),
            Node::List {
                element,
                takes_list,
                takes_tuple,
            } => match value.cast_exact::<PyList>() {
                Ok(list) if *takes_list => self.list(&plan[*element], list),
                _ if *takes_tuple => self.array(&plan[*element], value.cast_exact::<PyTuple>()?.iter()),
                _ => Err(Stop::Declined),
            },
            Node::Set { element, is_frozen } => self.set(*element, *is_frozen, value),
            Node::Tuple(elements) => self.tuple(elements, elements.len(), value),
            Node::Arguments { parameters, required } => self.tuple(parameters, *required, value),
            Node::Dict { key, value: inner } => {
                let is_unique = plan.is_simple_key(*key) || matches!(plan[*key], Node::AnyScalar);
                self.dict(&plan[*key], is_unique, &plan[*inner], value.cast_exact()?)
            }
            Node::Union(union) => self.union(union, value),
            Node::Class(class) => self.object(class, value),
            Node::Forward(target) => self.count(1).and_then(|()| self.value(&plan[*target], value)),
        }
    }

    #[inline]
    fn plain(&mut self, kind: Kind, value: &Bound<'py, PyAny>) -> Outcome<()> {
        match kind {
            Kind::Null => require(value.is_none()).and_then(|()| self.output.item(Item::Null)),
            Kind::Bool => self.output.item(Item::Bool(value.cast_exact::<PyBool>()?.is_true())),
            Kind::Int => self.output.item(integer(value.cast_exact()?)?),
            Kind::Float => self.output.item(Item::Float(float(value)?)),
            Kind::Text => {
                let text = value.cast_exact::<PyString>()?.to_str()?;
                self.pace.add_bytes(text.len());
                self.output.item(Item::Text(text.as_bytes()))
            }
            Kind::Bytes => {
                let bytes = value.cast_exact::<PyBytes>()?.as_bytes();
                // The Python codec does not copy a long string that is the whole result or the only argument.
                require(bytes.len() <= self.limits.long_string_bytes || self.output.written().len() > 1)?;
                self.pace.add_bytes(bytes.len());
                self.output.item(Item::Bytes(bytes))
            }
            Kind::Array | Kind::Map | Kind::Tagged => Err(Stop::Declined),
        }
    }

    fn scalar(&mut self, value: &Bound<'py, PyAny>) -> Outcome<()> {
        let kind = if value.is_exact_instance_of::<PyString>() {
            Kind::Text
        } else if value.is_exact_instance_of::<PyInt>() {
            Kind::Int
        } else if value.is_exact_instance_of::<PyFloat>() {
            Kind::Float
        } else if value.is_exact_instance_of::<PyBool>() {
            Kind::Bool
        } else if value.is_none() {
            Kind::Null
        } else {
            Kind::Bytes
        };
        self.plain(kind, value)
    }

    fn any(&mut self, value: &Bound<'py, PyAny>) -> Outcome<()> {
        if let Ok(dict) = value.cast_exact::<PyDict>() {
            self.dict(&Node::AnyScalar, true, &Node::Any, dict)
        } else if let Ok(list) = value.cast_exact::<PyList>() {
            self.list(&Node::Any, list)
        } else if let Ok(tuple) = value.cast_exact::<PyTuple>() {
            self.array(&Node::Any, tuple.iter())
        } else if is_one_of(std::slice::from_ref(&self.limits.encoded), value) {
            let data = value.getattr(intern!(self.py, "data"))?;
            self.output.raw(data.cast_exact::<PyBytes>()?.as_bytes())
        } else {
            self.scalar(value)
        }
    }

    fn choice(&mut self, choice: &Choice, value: &Bound<'py, PyAny>) -> Outcome<()> {
        if let Some(sent) = choice.members.get(&(value.as_ptr() as usize)) {
            return self.output.raw(sent);
        }
        let start = self.output.written().len();
        self.scalar(value)?;
        let listed = choice.values.get(&self.output.written()[start..]);
        require(listed.is_some_and(|listed| listed.bind(self.py).get_type_ptr() == value.get_type_ptr()))
    }

    fn leaf(&mut self, leaf: &Leaf, value: &Bound<'py, PyAny>) -> Outcome<()> {
        require(is_one_of(&leaf.classes, value))?;
        self.plain(leaf.wire, &leaf.write.bind(self.py).call1((value,))?)
    }

    fn typed_array(&mut self, class: &Py<PyAny>, write: &Py<PyAny>, value: &Bound<'py, PyAny>) -> Outcome<()> {
        require(is_one_of(std::slice::from_ref(class), value))?;
        let (head, data): (Bound<'py, PyBytes>, Bound<'py, PyBytes>) =
            write.bind(self.py).call1((value,))?.extract()?;
        self.output.raw(head.as_bytes())?;
        self.output.item(Item::Bytes(data.as_bytes()))?;
        // The Python codec does not copy the arrays of a long message.
        require(self.output.written().len() <= self.limits.long_message_bytes)
    }

    fn union(&mut self, union: &'a Union, value: &Bound<'py, PyAny>) -> Outcome<()> {
        let member = union
            .members
            .iter()
            .find(|member| is_one_of(&member.classes, value))
            .ok_or(Stop::Declined)?;
        self.output.raw(&member.prefix)?;
        self.value(&self.plan[member.node], value)
    }

    /// Writes the head of a container, and then its content.
    #[inline]
    fn nested(&mut self, head: Item<'_>, content: impl FnOnce(&mut Self) -> Outcome<()>) -> Outcome<()> {
        require(self.depth < self.limits.max_depth)?;
        self.output.item(head)?;
        self.depth += 1;
        content(self)?;
        self.depth -= 1;
        Ok(())
    }

    /// Counts more elements, and stops if the value is bulky and the conversion may not pause.
    #[inline]
    fn count(&mut self, more: usize) -> Outcome<()> {
        self.elements += more;
        let limits = self.limits;
        let (max_elements, max_bytes) = if self.is_checked_in_python {
            (limits.checked_elements, limits.checked_bytes)
        } else {
            (limits.bulky_elements, limits.bulky_bytes)
        };
        let is_long = self.elements > limits.many_elements && self.output.written().len() > max_bytes;
        if (is_long || self.elements > max_elements) && !self.pace.may_pause() {
            return Err(Stop::Bulky);
        }
        Ok(())
    }

    fn list(&mut self, element: &'a Node, list: &Bound<'py, PyList>) -> Outcome<()> {
        if self.pace.may_pause() {
            // Other threads may change the list during a pause.
            self.array(element, list.as_sequence().to_tuple()?.iter())
        } else {
            self.array(element, list.iter())
        }
    }

    fn array(&mut self, element: &'a Node, values: impl ExactSizeIterator<Item = Bound<'py, PyAny>>) -> Outcome<()> {
        let length = values.len();
        self.count(length)?;
        self.nested(Item::Array(length), |this| {
            let mut written = 0;
            for value in values {
                this.value(element, &value)?;
                this.count(0)?;
                written += 1;
            }
            require(written == length)
        })
    }

    fn tuple(&mut self, elements: &'a [NodeId], required: usize, value: &Bound<'py, PyAny>) -> Outcome<()> {
        let tuple = value.cast_exact::<PyTuple>()?;
        require((required..=elements.len()).contains(&tuple.len()))?;
        self.nested(Item::Array(tuple.len()), |this| {
            tuple
                .iter()
                .zip(elements)
                .try_for_each(|(value, element)| this.value(&this.plan[*element], &value))
        })
    }

    /// Writes a set in the order of its elements as they are sent, so that equal sets give equal bytes.
    fn set(&mut self, element: NodeId, is_frozen: bool, value: &Bound<'py, PyAny>) -> Outcome<()> {
        let length = if is_frozen {
            value.cast_exact::<PyFrozenSet>()?.len()
        } else {
            value.cast_exact::<PySet>()?.len()
        };
        let (start, elements) = (self.output.written().len(), self.elements);
        self.count(length)?;
        require(length <= self.limits.max_sorted)?;
        self.elements = elements;
        let unsorted = self.py.get_type::<PyTuple>().call1((value,))?;
        self.array(&self.plan[element], unsorted.cast_exact::<PyTuple>()?.iter())?;
        if length < 2 {
            return Ok(());
        }
        require(!self.zones.as_ref().is_some_and(|zones| zones.has_any_since(start)))?; // sorting would move them
        let sent = self.read_back(start)?;
        let sent = sent.cast_exact::<PyList>()?;
        match sent.sort() {
            Err(error) if !error.is_instance_of::<pyo3::exceptions::PyTypeError>(self.py) => return Err(error.into()),
            _ => (), // not all elements have an order
        }
        self.output.truncate(start);
        let counted = std::mem::replace(&mut self.elements, elements);
        self.array(&Node::Any, sent.iter())?;
        self.elements = counted; // tuples count as lists in plain data
        Ok(())
    }

    /// Writes a dict. `is_unique` says that different keys cannot be sent alike.
    fn dict(&mut self, key: &'a Node, is_unique: bool, inner: &'a Node, dict: &Bound<'py, PyDict>) -> Outcome<()> {
        self.count(dict.len())?;
        let dict = dict.copy()?; // the iterator panics if another thread changes the size
        let mut sent = (!is_unique).then(|| SentKeys::new(self.py, None));
        self.nested(Item::Map(dict.len()), |this| {
            for (name, value) in dict {
                let start = this.output.written().len();
                this.value(key, &name)?;
                if let Some(sent) = &mut sent {
                    sent.add(this.read_back(start)?)?;
                }
                this.value(inner, &value)?;
                this.count(0)?;
            }
            Ok(())
        })
    }

    /// Returns what has been written since a position, as plain data.
    fn read_back(&self, start: usize) -> Outcome<Bound<'py, PyAny>> {
        Decoder::new(
            self.py,
            self.plan,
            self.limits,
            self.pace,
            &self.output.written()[start..],
        )
        .any()
    }
}

#[inline]
fn integer(value: &Bound<'_, PyInt>) -> Outcome<Item<'static>> {
    Ok(match value.extract::<i64>() {
        Ok(number) if number < 0 => Item::Negative(number),
        Ok(number) => Item::Unsigned(number as u64),
        Err(_) => Item::Unsigned(value.extract()?),
    })
}

#[inline]
fn float(value: &Bound<'_, PyAny>) -> Outcome<f64> {
    if let Ok(float) = value.cast_exact::<PyFloat>() {
        return Ok(float.value());
    }
    let number: i64 = value.cast_exact::<PyInt>()?.extract()?;
    require(number.unsigned_abs() <= MAX_EXACT_FLOAT)?;
    Ok(number as f64)
}
