//! Reads Python objects from untrusted CBOR. Containers grow as their elements arrive, whatever length they claim.

mod classes;

use pyo3::prelude::*;
use pyo3::types::frozenset::PyFrozenSetBuilder;
use pyo3::types::{PyBool, PyDict, PyFloat, PyInt, PyList, PySet, PyString};

use super::keys::{Collisions, RecentKeys, SentKeys};
use super::pace::Pace;
use super::plan::{Node, NodeId, Plan, Union};
use super::wire::{Item, Kind, Reader};
use super::zones::ReceivedZones;
use super::{Limits, Outcome, Stop, new_bytes, require};

type Object<'py> = Bound<'py, PyAny>;

/// The levels that the tags and pairs of a typed array may add; the same as in `array_plans.py`.
const ARRAY_DEPTH: usize = 5;

pub struct Decoder<'a, 'py> {
    py: Python<'py>,
    plan: &'a Plan,
    limits: &'a Limits,
    pace: Pace<'a, 'py>,
    input: Reader<'a>,
    /// How many containers are open.
    depth: usize,
    /// The fields of the open objects, in the order of their classes; None for those that were not sent.
    fields: Vec<Option<Object<'py>>>,
    /// None until a dict is complete: a message with one dict gains nothing from it.
    keys: Option<RecentKeys<'a, 'py>>,
    zones: ReceivedZones<'py>,
}

impl<'a, 'py> Decoder<'a, 'py> {
    pub fn new(py: Python<'py>, plan: &'a Plan, limits: &'a Limits, pace: Pace<'a, 'py>, body: &'a [u8]) -> Self {
        Self {
            py,
            plan,
            limits,
            pace,
            input: Reader::new(body),
            depth: 0,
            fields: Vec::new(),
            keys: None,
            zones: ReceivedZones::default(),
        }
    }

    pub fn message(mut self) -> Outcome<Object<'py>> {
        let may_have_zones = self.input.rest().ends_with(&self.limits.zones_end);
        if may_have_zones && self.limits.reads_zones {
            self.zones = ReceivedZones::read(self.py, self.input, &self.limits.zones_end, &mut self.pace)?;
        }
        let value = self.value(&self.plan[self.plan.root])?;
        require((may_have_zones || self.input.is_at_end()) && self.zones.are_all_taken())?;
        Ok(value)
    }

    #[inline]
    fn value(&mut self, node: &'a Node) -> Outcome<Object<'py>> {
        self.pace.step()?;
        match node {
            Node::Plain(kind) => self.plain(*kind),
            _ => self.composite(node),
        }
    }

    fn composite(&mut self, node: &'a Node) -> Outcome<Object<'py>> {
        let (py, plan) = (self.py, self.plan);
        Ok(match node {
            Node::Unsupported | Node::Checked { check: None, .. } => return Err(Stop::Declined),
            Node::Plain(kind) => self.plain(*kind)?,
            Node::AnyScalar => self.input.item().and_then(|item| self.scalar(item))?,
            Node::Any => self.any()?,
            Node::Choice(choice) => choice
                .values
                .get(self.input.encoded_item()?)
                .ok_or(Stop::Declined)?
                .bind(py)
                .clone(),
            Node::Uuid(uuid) => match self.input.item()? {
                Item::Bytes(bytes) => uuid.create(py, bytes)?,
                _ => return Err(Stop::Declined),
            },
            Node::Array { read, .. } => {
                require(self.depth + ARRAY_DEPTH <= self.limits.max_depth)?;
                let (head, data) = self.input.typed_array()?;
                read.bind(py).call1((new_bytes(py, head)?, new_bytes(py, data)?))?
            }
            Node::Leaf(leaf) => leaf.read.bind(py).call1((self.plain(leaf.wire)?,))?,
            Node::Datetime { leaf, read_zoned, .. } => match self.zones.take(self.input) {
                Some(zone) => read_zoned.bind(py).call1((self.plain(leaf.wire)?, zone))?,
                None => leaf.read.bind(py).call1((self.plain(leaf.wire)?,))?,
            },
            Node::Checked {
                inner,
                check: Some(check),
            } => check.bind(py).call1((self.value(&plan[*inner])?,))?,
            Node::List {
                element,
                takes_list: true,
                ..
            } => self.list(&plan[*element])?.into_any(),
            Node::List { element, .. } => self.list(&plan[*element])?.as_sequence().to_tuple()?.into_any(),
            Node::Set { element, is_frozen } => self.set(&plan[*element], *is_frozen)?,
            Node::Tuple(elements) => self.row(elements, elements.len())?.to_tuple().into_any(),
            Node::Arguments { parameters, required } => self.row(parameters, *required)?.into_any(),
            Node::Dict { key, value } => {
                let is_simple = plan.is_simple_key(*key) || matches!(plan[*key], Node::AnyScalar);
                self.dict(&plan[*key], is_simple, &plan[*value])?
            }
            Node::Union(union) => self.union(union)?,
            Node::Class(class) => self.object(class)?,
            Node::Forward(target) => self.value(&plan[*target])?,
        })
    }

    #[inline]
    fn plain(&mut self, kind: Kind) -> Outcome<Object<'py>> {
        match self.input.item()? {
            item if item.kind() == kind => self.scalar(item),
            Item::Unsigned(number) if kind == Kind::Float => self.scalar(Item::Float(number as f64)),
            Item::Negative(number) if kind == Kind::Float => self.scalar(Item::Float(number as f64)),
            _ => Err(Stop::Declined),
        }
    }

    #[inline]
    fn scalar(&mut self, item: Item<'_>) -> Outcome<Object<'py>> {
        let py = self.py;
        Ok(match item {
            Item::Null => py.None().into_bound(py),
            Item::Bool(value) => PyBool::new(py, value).to_owned().into_any(),
            Item::Unsigned(number) => PyInt::new(py, number).into_any(),
            Item::Negative(number) => PyInt::new(py, number).into_any(),
            Item::Float(number) => PyFloat::new(py, number).into_any(),
            Item::Text(text) => {
                self.pace.add_bytes(text.len());
                PyString::from_bytes(py, text)?.into_any()
            }
            Item::Bytes(bytes) => {
                self.pace.add_bytes(bytes.len());
                new_bytes(py, bytes)?.into_any()
            }
            Item::Array(_) | Item::Map(_) => return Err(Stop::Declined),
        })
    }

    /// Reads plain data.
    pub fn any(&mut self) -> Outcome<Object<'py>> {
        let before = self.input;
        match self.input.item()? {
            Item::Array(_) => {
                self.input = before;
                Ok(self.list(&Node::Any)?.into_any())
            }
            Item::Map(_) => {
                self.input = before;
                self.dict(&Node::AnyScalar, true, &Node::Any)
            }
            item => self.scalar(item),
        }
    }

    fn union(&mut self, union: &'a Union) -> Outcome<Object<'py>> {
        let kind = self.input.next_kind()?;
        if union.is_tagged && kind != Kind::Null {
            let member = union
                .members
                .iter()
                .find(|one| !one.prefix.is_empty() && self.input.skip(&one.prefix));
            let node = &self.plan[member.ok_or(Stop::Declined)?.node];
            return self.nested(|this| this.value(node));
        }
        let member = union
            .members
            .iter()
            .find(|one| one.prefix.is_empty() && one.kinds.contains(&kind));
        self.value(&self.plan[member.ok_or(Stop::Declined)?.node])
    }

    /// Reads the content of a container.
    #[inline]
    fn nested<T>(&mut self, content: impl FnOnce(&mut Self) -> Outcome<T>) -> Outcome<T> {
        require(self.depth < self.limits.max_depth)?;
        self.depth += 1;
        let result = content(self);
        self.depth -= 1;
        result
    }

    fn array_length(&mut self) -> Outcome<usize> {
        let Item::Array(length) = self.input.item()? else {
            return Err(Stop::Declined);
        };
        Ok(length)
    }

    fn map_length(&mut self) -> Outcome<usize> {
        let Item::Map(length) = self.input.item()? else {
            return Err(Stop::Declined);
        };
        Ok(length)
    }

    fn list(&mut self, element: &'a Node) -> Outcome<Bound<'py, PyList>> {
        let (length, list) = (self.array_length()?, PyList::empty(self.py));
        self.nested(|this| (0..length).try_for_each(|_| Ok(list.append(this.value(element)?)?)))?;
        Ok(list)
    }

    /// Reads an array whose elements each have their own type. Those after the required ones may be missing.
    fn row(&mut self, elements: &'a [NodeId], required: usize) -> Outcome<Bound<'py, PyList>> {
        let (length, list) = (self.array_length()?, PyList::empty(self.py));
        require((required..=elements.len()).contains(&length))?;
        self.nested(|this| {
            elements[..length]
                .iter()
                .try_for_each(|id| Ok(list.append(this.value(&this.plan[*id])?)?))
        })?;
        Ok(list)
    }

    fn set(&mut self, element: &'a Node, is_frozen: bool) -> Outcome<Object<'py>> {
        let (set, length) = if is_frozen {
            let mut set = PyFrozenSetBuilder::new(self.py)?;
            let length = self.elements(element, |value| set.add(value))?;
            (set.finalize().into_any(), length)
        } else {
            let set = PySet::empty(self.py)?;
            let length = self.elements(element, |value| set.add(value))?;
            (set.into_any(), length)
        };
        require(set.len()? == length)?;
        Ok(set)
    }

    /// Reads the elements of a set, and returns their number.
    fn elements(&mut self, element: &'a Node, mut add: impl FnMut(Object<'py>) -> PyResult<()>) -> Outcome<usize> {
        let length = self.array_length()?;
        let mut collisions = self.collisions(length, element, true);
        self.nested(|this| {
            for _ in 0..length {
                let value = this.value(element)?;
                if let Some(collisions) = &mut collisions {
                    collisions.add(value.hash()?)?;
                }
                add(value)?;
            }
            Ok(length)
        })
    }

    /// Reads a dict. `is_simple` says that its keys arrive as they are sent.
    fn dict(&mut self, key: &'a Node, is_simple: bool, inner: &'a Node) -> Outcome<Object<'py>> {
        let (length, dict) = (self.map_length()?, PyDict::new(self.py));
        let mut sent = (!is_simple).then(|| SentKeys::new(self.py, self.collisions(length, &Node::AnyScalar, false)));
        let mut collisions = self.collisions(length, key, false);
        self.nested(|this| {
            for _ in 0..length {
                let item = this.input.peek()?;
                require(item != Item::Text(this.limits.unset_key.as_bytes()))?;
                if let Some(sent) = &mut sent {
                    sent.add(this.scalar(item)?)?;
                }
                let name = this.key(key, item)?;
                if let Some(collisions) = &mut collisions {
                    collisions.add(name.hash()?)?;
                }
                dict.set_item(name, this.value(inner)?)?;
            }
            require(dict.len() == length)
        })?;
        self.keys.get_or_insert_default();
        Ok(dict.into_any())
    }

    /// Reads a key, given the item that comes next.
    fn key(&mut self, node: &'a Node, item: Item<'a>) -> Outcome<Object<'py>> {
        match (node, item, &mut self.keys) {
            (Node::Plain(Kind::Text) | Node::AnyScalar, Item::Text(text), Some(keys))
                if text.len() <= RecentKeys::MAX_BYTES =>
            {
                self.input.item()?;
                Ok(keys.string(self.py, text)?.into_any())
            }
            _ => self.value(node),
        }
    }

    /// Returns None if the keys are few, or are strings, whose hashes a peer cannot choose.
    fn collisions(&self, length: usize, key: &Node, is_set: bool) -> Option<Collisions> {
        let limits = self.limits;
        let is_simple = matches!(key, Node::Plain(Kind::Int) | Node::AnyScalar);
        (length > limits.max_collisions && !matches!(key, Node::Plain(Kind::Text | Kind::Bytes)))
            .then(|| Collisions::new(limits.max_collisions, limits.steps_per_key, is_set, is_simple))
    }
}
