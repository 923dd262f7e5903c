//! The plan of a conversion. Each type here mirrors a class in `rpcnet/_core/codec/plans.py`, which describes it.

use std::collections::HashMap;
use std::ops::Index;

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PySet, PyString, PyType};

use super::Limits;
use super::blank::Blank;
use super::leaves::{FixedZones, Uuid};
use super::wire::{Item, Kind, Writer};

type Object = Py<PyAny>;

/// The position of a node in its plan. Nodes refer to each other in this way, because types may contain themselves.
#[derive(Clone, Copy)]
pub struct NodeId(usize);

pub enum Node {
    Unsupported,
    Plain(Kind),
    AnyScalar,
    Any,
    Choice(Choice),
    Leaf(Leaf),
    Datetime {
        leaf: Leaf,
        fixed: FixedZones,
        key_of: Object,
        read_zoned: Object,
    },
    Uuid(Uuid),
    Array {
        class: Object,
        write: Object,
        read: Object,
    },
    Checked {
        inner: NodeId,
        check: Option<Object>,
    },
    List {
        element: NodeId,
        takes_list: bool,
        takes_tuple: bool,
    },
    Set {
        element: NodeId,
        is_frozen: bool,
    },
    Tuple(Vec<NodeId>),
    Arguments {
        parameters: Vec<NodeId>,
        required: usize,
    },
    Dict {
        key: NodeId,
        value: NodeId,
    },
    Union(Union),
    Class(Class),
    /// A type inside itself.
    Forward(NodeId),
}

pub struct Choice {
    /// The encoding of each member of an enum, by its address. `values` keeps the members alive.
    pub members: HashMap<usize, Vec<u8>>,
    /// Each value by its encoding.
    pub values: HashMap<Vec<u8>, Object>,
}

pub struct Leaf {
    pub classes: Vec<Object>,
    pub wire: Kind,
    pub write: Object,
    pub read: Object,
}

pub struct Union {
    pub members: Vec<Member>,
    pub is_tagged: bool,
}

pub struct Member {
    pub node: NodeId,
    pub classes: Vec<Object>,
    pub kinds: Vec<Kind>,
    /// The head of a pair and the member's name; empty if it is sent without a name.
    pub prefix: Vec<u8>,
}

pub struct Class {
    pub classes: Vec<Object>,
    pub fields: Vec<Field>,
    pub storage: Storage,
    pub extra: Option<NodeId>,
    pub round_trip: Option<Object>,
}

impl Class {
    /// Returns whether a name is not available for an extra field.
    pub fn reserves(&self, name: &[u8], limits: &Limits) -> bool {
        name == limits.unset_key.as_bytes() || self.fields.iter().any(|field| field.text.as_bytes() == name)
    }
}

pub enum Storage {
    Attributes(Attributes),
    Items,
    Model(Model),
}

pub struct Attributes {
    pub can_read: bool,
    pub check: Option<Object>,
    pub blank: Option<Blank>,
    pub constructor: Option<Object>,
    pub build: Option<Object>,
}

pub struct Model {
    pub is_default: Object,
    pub content: Option<Object>,
    pub validation: Option<Validation>,
}

pub struct Validation {
    pub validate: Object,
    pub build: Object,
    pub check: Object,
    pub direct: Option<Direct>,
}

pub struct Direct {
    pub blank: Blank,
    pub defaults: Py<PyDict>,
    pub names: Py<PySet>,
}

pub struct Field {
    pub name: Py<PyString>,
    /// The name again, for comparisons without the interpreter.
    pub text: String,
    /// The encoded name.
    pub key: Vec<u8>,
    pub node: NodeId,
    pub default: Object,
    pub is_optional: bool,
    pub may_be_absent: bool,
    pub if_missing: Missing,
}

#[derive(Clone, Copy, PartialEq)]
pub enum Missing {
    Decline,
    UseDefault,
    LeaveOut,
}

pub struct Plan {
    nodes: Vec<Node>,
    pub root: NodeId,
}

impl Index<NodeId> for Plan {
    type Output = Node;

    fn index(&self, id: NodeId) -> &Node {
        &self.nodes[id.0]
    }
}

impl Plan {
    pub fn read(root: &Bound<'_, PyAny>) -> PyResult<Self> {
        let mut reader = PlanReader::default();
        let root = reader.node(root)?;
        Ok(Self {
            nodes: reader.nodes,
            root,
        })
    }

    /// Returns whether equal keys of this type are exactly those with equal items.
    pub fn is_simple_key(&self, id: NodeId) -> bool {
        matches!(self[id], Node::Plain(Kind::Text | Kind::Bytes | Kind::Int))
    }
}

#[derive(Default)]
struct PlanReader {
    nodes: Vec<Node>,
    /// The nodes that have been read, by the address of their Python object.
    known: HashMap<usize, NodeId>,
}

impl PlanReader {
    fn node(&mut self, plan: &Bound<'_, PyAny>) -> PyResult<NodeId> {
        let name = plan.get_type().name()?;
        if let Some(&id) = self.known.get(&(plan.as_ptr() as usize)) {
            return Ok(id);
        }
        let id = NodeId(self.nodes.len());
        self.known.insert(plan.as_ptr() as usize, id);
        self.nodes.push(Node::Unsupported);
        self.nodes[id.0] = self.read(name.to_str()?, plan)?;
        Ok(id)
    }

    fn read(&mut self, name: &str, plan: &Bound<'_, PyAny>) -> PyResult<Node> {
        Ok(match name {
            "Unsupported" => Node::Unsupported,
            "Forward" => Node::Forward(self.child(plan, "target")?),
            "Plain" => Node::Plain(kind(&plan.getattr("wire")?)?),
            "AnyScalar" => Node::AnyScalar,
            "AnyData" => Node::Any,
            "Choice" => Node::Choice(choice(plan)?),
            "Leaf" => Node::Leaf(leaf(plan)?),
            "Datetime" => Node::Datetime {
                leaf: leaf(&plan.getattr("leaf")?)?,
                fixed: FixedZones {
                    utc: get(plan, "utc")?,
                    classes: get(plan, "fixed_zones")?,
                },
                key_of: get(plan, "key_of")?,
                read_zoned: get(plan, "read_zoned")?,
            },
            "Uuid" => match Blank::of(get(plan, "blank")?) {
                Some(blank) => Node::Uuid(Uuid {
                    class: get(plan, "blank")?,
                    blank,
                    safety: get(plan, "safety")?,
                }),
                None => Node::Unsupported,
            },
            "Array" => Node::Array {
                class: get(plan, "cls")?,
                write: get(plan, "write")?,
                read: get(plan, "read")?,
            },
            "Checked" => Node::Checked {
                inner: self.child(plan, "inner")?,
                check: get(plan, "check")?,
            },
            "List" => Node::List {
                element: self.child(plan, "element")?,
                takes_list: get(plan, "takes_list")?,
                takes_tuple: get(plan, "takes_tuple")?,
            },
            "Set" => Node::Set {
                element: self.child(plan, "element")?,
                is_frozen: get(plan, "is_frozen")?,
            },
            "Tuple" => Node::Tuple(each(plan, "elements", |element| self.node(element))?),
            "Arguments" => Node::Arguments {
                parameters: each(plan, "parameters", |parameter| self.node(parameter))?,
                required: get(plan, "required")?,
            },
            "Dict" => Node::Dict {
                key: self.child(plan, "key")?,
                value: self.child(plan, "value")?,
            },
            "Union" => {
                let members = each(plan, "members", |member| self.member(member))?;
                Node::Union(Union {
                    is_tagged: members.iter().any(|member| !member.prefix.is_empty()),
                    members,
                })
            }
            "Class" => Node::Class(Class {
                classes: get(plan, "classes")?,
                fields: each(plan, "fields", |field| self.field(field))?,
                storage: storage(&plan.getattr("storage")?)?,
                extra: optional(plan, "extra", |extra| self.node(extra))?,
                round_trip: get(plan, "round_trip")?,
            }),
            other => return Err(unknown(other)),
        })
    }

    fn child(&mut self, plan: &Bound<'_, PyAny>, name: &str) -> PyResult<NodeId> {
        self.node(&plan.getattr(name)?)
    }

    fn member(&mut self, plan: &Bound<'_, PyAny>) -> PyResult<Member> {
        let tag: Option<String> = get(plan, "tag")?;
        Ok(Member {
            node: self.child(plan, "plan")?,
            classes: get(plan, "classes")?,
            kinds: each(plan, "wire", kind)?,
            prefix: tag.map_or(Ok(Vec::new()), |tag| {
                encoded(&[Item::Array(2), Item::Text(tag.as_bytes())])
            })?,
        })
    }

    fn field(&mut self, plan: &Bound<'_, PyAny>) -> PyResult<Field> {
        let name: String = get(plan, "name")?;
        Ok(Field {
            name: PyString::intern(plan.py(), &name).unbind(),
            key: encoded(&[Item::Text(name.as_bytes())])?,
            node: self.child(plan, "plan")?,
            default: get(plan, "default")?,
            is_optional: get(plan, "is_optional")?,
            may_be_absent: get(plan, "may_be_absent")?,
            if_missing: match get::<String>(plan, "if_missing")?.as_str() {
                "decline" => Missing::Decline,
                "use default" => Missing::UseDefault,
                "leave out" => Missing::LeaveOut,
                other => return Err(unknown(other)),
            },
            text: name,
        })
    }
}

fn storage(plan: &Bound<'_, PyAny>) -> PyResult<Storage> {
    Ok(match plan.get_type().name()?.to_str()? {
        "Attributes" => Storage::Attributes(Attributes {
            can_read: get(plan, "can_read")?,
            check: get(plan, "check")?,
            blank: get::<Option<Bound<'_, PyType>>>(plan, "blank")?.and_then(Blank::of),
            constructor: get(plan, "constructor")?,
            build: get(plan, "build")?,
        }),
        "Items" => Storage::Items,
        "Model" => Storage::Model(Model {
            is_default: get(plan, "is_default")?,
            content: get(plan, "content")?,
            validation: optional(plan, "validation", validation)?,
        }),
        other => return Err(unknown(other)),
    })
}

fn validation(plan: &Bound<'_, PyAny>) -> PyResult<Validation> {
    Ok(Validation {
        validate: get(plan, "validate")?,
        build: get(plan, "build")?,
        check: get(plan, "check")?,
        direct: optional(plan, "direct", direct)?.flatten(),
    })
}

fn direct(plan: &Bound<'_, PyAny>) -> PyResult<Option<Direct>> {
    let Some(blank) = Blank::of(get(plan, "blank")?) else {
        return Ok(None);
    };
    Ok(Some(Direct {
        blank,
        defaults: get(plan, "defaults")?,
        names: get(plan, "names")?,
    }))
}

fn leaf(plan: &Bound<'_, PyAny>) -> PyResult<Leaf> {
    Ok(Leaf {
        classes: get(plan, "classes")?,
        wire: kind(&plan.getattr("wire")?)?,
        write: get(plan, "write")?,
        read: get(plan, "read")?,
    })
}

fn choice(plan: &Bound<'_, PyAny>) -> PyResult<Choice> {
    let pairs: Vec<(Bound<'_, PyAny>, Bound<'_, PyBytes>)> = get(plan, "values")?;
    Ok(Choice {
        members: pairs
            .iter()
            .map(|(value, sent)| (value.as_ptr() as usize, sent.as_bytes().to_vec()))
            .collect(),
        values: pairs
            .into_iter()
            .map(|(value, sent)| (sent.as_bytes().to_vec(), value.unbind()))
            .collect(),
    })
}

/// Returns the kind of item for the Python type that stands for it.
fn kind(class: &Bound<'_, PyAny>) -> PyResult<Kind> {
    Ok(match get::<String>(class, "__name__")?.as_str() {
        "NoneType" => Kind::Null,
        "bool" => Kind::Bool,
        "int" => Kind::Int,
        "float" => Kind::Float,
        "str" => Kind::Text,
        "bytes" => Kind::Bytes,
        "list" => Kind::Array,
        "dict" => Kind::Map,
        "TypedArray" => Kind::Tagged,
        other => return Err(unknown(other)),
    })
}

fn encoded(items: &[Item<'_>]) -> PyResult<Vec<u8>> {
    let mut writer = Writer::new(usize::MAX);
    items
        .iter()
        .try_for_each(|&item| writer.item(item))
        .map_err(|_| PyValueError::new_err("a name is too long"))?;
    Ok(writer.written().to_vec())
}

pub fn get<'py, T: FromPyObjectOwned<'py>>(plan: &Bound<'py, PyAny>, name: &str) -> PyResult<T> {
    plan.getattr(name)?.extract().map_err(Into::into)
}

pub fn each<'py, T>(
    plan: &Bound<'py, PyAny>,
    name: &str,
    mut read: impl FnMut(&Bound<'py, PyAny>) -> PyResult<T>,
) -> PyResult<Vec<T>> {
    plan.getattr(name)?.try_iter()?.map(|part| read(&part?)).collect()
}

/// Reads an attribute that may be None.
fn optional<'py, T>(
    plan: &Bound<'py, PyAny>,
    name: &str,
    read: impl FnOnce(&Bound<'py, PyAny>) -> PyResult<T>,
) -> PyResult<Option<T>> {
    let part = plan.getattr(name)?;
    (!part.is_none()).then(|| read(&part)).transpose()
}

fn unknown(name: &str) -> PyErr {
    PyValueError::new_err(format!("{name:?} is not a part of a plan"))
}
