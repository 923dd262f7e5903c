//! Reads the socket of a port: processes the datagrams of open connections, and leaves the others to Python.

use std::net::SocketAddr;
use std::time::Instant;

use bytes::BytesMut;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyList, PyTuple};
use quinn_proto::DatagramEvent;

use super::{Endpoint, LinkId, Routed};
use crate::activity::FULL_BYTES;
use crate::ids::ID_BYTES;
use crate::panics::catch_panic;
use crate::socket::{LocalAddress, MESSAGES, Message, Socket};

/// Full datagrams that share memory; a peer can make a few bytes keep that of all of them.
const BLOCK_DATAGRAMS: usize = 8;

/// The result of reading a socket.
#[pyclass(frozen, get_all)]
pub struct SocketInput {
    /// The numbers of the connections that got datagrams.
    connections: Py<PyList>,
    /// Datagrams for open connections.
    taken: usize,
    /// Those of them that exceeded the allowance of an unverified peer.
    refused: usize,
    /// Each other datagram, as a `Datagram`.
    others: Py<PyList>,
    may_have_more: bool,
}

/// A datagram for Python to handle. The fields are those of `socket.recvmsg`.
#[pyclass(frozen, get_all)]
pub struct Datagram {
    data: Py<PyBytes>,
    address: Py<PyTuple>,
    ancillary: Py<PyList>,
}

impl Endpoint {
    /// Read the socket until it is empty or has had its share, and process the datagrams.
    pub(super) fn read_all(&mut self, py: Python<'_>, now: Instant, socket: &mut Socket) -> PyResult<SocketInput> {
        let mut input = SocketInput {
            connections: PyList::empty(py).unbind(),
            taken: 0,
            refused: 0,
            others: PyList::empty(py).unbind(),
            may_have_more: false,
        };
        let mut last = None;
        let mut left = MESSAGES;
        while left > 0 {
            let messages = match socket.read(left) {
                Err(_) if left < MESSAGES => return Ok(input), // errors of earlier datagrams stay in the kernel's queue
                other => other?,
            };
            self.process(py, now, socket, &messages, &mut input, &mut last)?;
            if !socket.may_have_more {
                return Ok(input);
            }
            left = left.saturating_sub(messages.len());
        }
        input.may_have_more = true;
        Ok(input)
    }

    /// Process datagrams that connections get from their peers' addresses, and collect the others.
    ///
    /// `last` is the connection that got the latest datagram.
    fn process(
        &mut self,
        py: Python<'_>,
        now: Instant,
        socket: &Socket,
        messages: &[Message],
        input: &mut SocketInput,
        last: &mut Option<LinkId>,
    ) -> PyResult<()> {
        let mut known = None; // a peer's datagrams usually follow each other
        let mut block = Block::default();
        for (message, datagram) in messages.iter().flat_map(|message| socket.datagrams(message)) {
            let route = Some((message.source, destination_id(datagram)));
            let is_known = route == known || self.is_known(message, datagram);
            known = if is_known { route } else { None };
            let event = is_known.then(|| self.handle(now, message.source, block.copy(datagram)));
            let routed = match event.and_then(Result::ok).flatten() {
                Some(DatagramEvent::ConnectionEvent(handle, event)) => self.deliver(handle, event, datagram),
                event => {
                    if let Some(DatagramEvent::NewConnection(incoming)) = event {
                        let _ = catch_panic(|| self.quic.ignore(incoming)); // with a retired id; Python passes it again
                    }
                    input.others.bind(py).append(Datagram::new(py, message, datagram)?)?;
                    continue;
                }
            };
            input.taken += 1;
            match routed {
                Routed::Delivered(id) if *last == Some(id) => {}
                Routed::Delivered(id) => {
                    if let Some(previous) = last.replace(id) {
                        self.after_input(previous, now, None);
                    }
                    input.connections.bind(py).append(id)?;
                }
                Routed::OverAllowance => input.refused += 1,
                Routed::Gone => {}
            }
        }
        if let Some(id) = *last {
            self.after_input(id, now, None);
        }
        Ok(())
    }

    /// Whether a datagram is for an open connection and comes from its peer's address.
    fn is_known(&mut self, message: &Message, datagram: &[u8]) -> bool {
        let link = self.by_id.get(destination_id(datagram));
        let link = link.and_then(|id| self.links.get_mut(id));
        let Some(link) = link.filter(|link| link.quic.remote_address() == message.source) else {
            return false;
        };
        if let (None, Some(info)) = (link.local, &message.info) {
            link.local = LocalAddress::from_info(&info.data);
        }
        true
    }
}

impl Datagram {
    fn new(py: Python<'_>, message: &Message, data: &[u8]) -> PyResult<Self> {
        let (host, port) = (message.source.ip().to_string(), message.source.port());
        let address = match message.source {
            SocketAddr::V4(_) => (host, port).into_pyobject(py)?,
            SocketAddr::V6(source) => (host, port, source.flowinfo(), source.scope_id()).into_pyobject(py)?,
        };
        let info = message.info.iter();
        let ancillary = info.map(|info| (info.level, info.kind, PyBytes::new(py, &info.data)));
        Ok(Self {
            data: PyBytes::new(py, data).unbind(),
            address: address.unbind(),
            ancillary: PyList::new(py, ancillary)?.unbind(),
        })
    }
}

/// Memory for full datagrams that follow each other; a smaller one gets its own.
#[derive(Default)]
struct Block(BytesMut);

impl Block {
    fn copy(&mut self, datagram: &[u8]) -> BytesMut {
        if datagram.len() < FULL_BYTES {
            return datagram.into();
        }
        if self.0.capacity() < datagram.len() {
            self.0 = BytesMut::with_capacity(BLOCK_DATAGRAMS * datagram.len());
        }
        self.0.extend_from_slice(datagram);
        self.0.split()
    }
}

/// Return the connection id that a datagram is addressed to; empty if it has none.
fn destination_id(data: &[u8]) -> &[u8] {
    let is_long = data.first().is_some_and(|first| first & 0x80 != 0);
    let (start, size) = if is_long {
        (6, data.get(5).map_or(0, |&size| usize::from(size)))
    } else {
        (1, ID_BYTES)
    };
    data.get(start..start + size).unwrap_or_default()
}
