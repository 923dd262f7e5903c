//! Reads the socket of a port: processes the datagrams of open connections, and leaves the others to Python.

use std::net::SocketAddr;
use std::time::Instant;

use bytes::BytesMut;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyTuple};
use quinn_proto::DatagramEvent;

use super::{Endpoint, LinkId};
use crate::connection::{caught, FULL_BYTES};
use crate::ids::ID_BYTES;
use crate::socket::{Local, Message, Socket, MESSAGES};

/// Full datagrams that share memory; a peer can make a few bytes keep that of all of them.
const BLOCK_DATAGRAMS: usize = 8;

/// What was read from a socket.
#[derive(Default)]
pub struct SocketInput<'py> {
    /// The connections that got datagrams.
    links: Vec<LinkId>,
    /// Datagrams for open connections.
    taken: usize,
    /// Those of them that exceeded the share of bytes of an unverified peer.
    refused: usize,
    others: Vec<Other<'py>>,
    may_have_more: bool,
}

/// Python gets a tuple, which it unpacks faster than it reads attributes.
impl<'py> IntoPyObject<'py> for SocketInput<'py> {
    type Target = PyTuple;
    type Output = Bound<'py, PyTuple>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        (self.links, self.taken, self.refused, self.others, self.may_have_more).into_pyobject(py)
    }
}

/// A datagram, its source as sockets name it, and the control messages that came with it.
type Other<'py> = (
    Bound<'py, PyBytes>,
    Bound<'py, PyTuple>,
    Vec<(i32, i32, Bound<'py, PyBytes>)>,
);

impl Endpoint {
    /// Read the socket until it is empty or has had its share, and process the datagrams.
    pub(super) fn read_all<'py>(
        &mut self,
        py: Python<'py>,
        now: Instant,
        socket: &mut Socket,
    ) -> PyResult<SocketInput<'py>> {
        let mut input = SocketInput::default();
        let mut left = MESSAGES;
        while left > 0 {
            let messages = match socket.read(left) {
                Err(_) if left < MESSAGES => return Ok(input), // errors of earlier datagrams stay in the kernel's queue
                other => other?,
            };
            self.process(py, now, socket, &messages, &mut input)?;
            if !socket.may_have_more {
                return Ok(input);
            }
            left = left.saturating_sub(messages.len());
        }
        input.may_have_more = true;
        Ok(input)
    }

    /// Process datagrams that connections get from their peers' addresses, and collect the others.
    fn process<'py>(
        &mut self,
        py: Python<'py>,
        now: Instant,
        socket: &Socket,
        messages: &[Message],
        input: &mut SocketInput<'py>,
    ) -> PyResult<()> {
        let mut known = None; // a peer's datagrams usually follow each other
        let mut block = Block::default();
        for (message, datagram) in messages.iter().flat_map(|message| socket.datagrams(message)) {
            let way = Some((message.source, destination_id(datagram)));
            let is_known = way == known || self.is_known(message, datagram);
            known = if is_known { way } else { None };
            let event = is_known.then(|| self.handle(now, message.source, block.copy(datagram)));
            let delivered = match event.and_then(Result::ok).flatten() {
                Some(DatagramEvent::ConnectionEvent(handle, event)) => self.deliver(handle, event, datagram),
                event => {
                    if let Some(DatagramEvent::NewConnection(incoming)) = event {
                        let _ = caught(|| self.quic.ignore(incoming)); // with a retired id; Python passes it again
                    }
                    input.others.push(other(py, message, datagram)?);
                    continue;
                }
            };
            input.taken += 1;
            match delivered {
                Some((id, true)) if input.links.last() == Some(&id) => {}
                Some((id, true)) => {
                    if let Some(&last) = input.links.last() {
                        self.note_input(last, now, None);
                    }
                    input.links.push(id);
                }
                Some((_, false)) => input.refused += 1,
                None => {}
            }
        }
        if let Some(&last) = input.links.last() {
            self.note_input(last, now, None);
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
        if let (None, Some((_, _, info))) = (link.local, &message.info) {
            link.local = Local::from_info(info);
        }
        true
    }
}

fn other<'py>(py: Python<'py>, message: &Message, datagram: &[u8]) -> PyResult<Other<'py>> {
    let (host, port) = (message.source.ip().to_string(), message.source.port());
    let source = match message.source {
        SocketAddr::V4(_) => (host, port).into_pyobject(py)?,
        SocketAddr::V6(source) => (host, port, source.flowinfo(), source.scope_id()).into_pyobject(py)?,
    };
    let info = message.info.iter();
    let control = info.map(|(level, kind, info)| (*level, *kind, PyBytes::new(py, info)));
    Ok((PyBytes::new(py, datagram), source, control.collect()))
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
