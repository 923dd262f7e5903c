//! The events of a connection, as Python gets them.

use bytes::Bytes;
use pyo3::ffi;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyList};
use quinn_proto::{ConnectionError, Event, StreamEvent, StreamId, VarInt};

use crate::link::Link;
use crate::streams::Input;

const INTERNAL_ERROR: u64 = 1;

/// The events of a connection since the last poll, and its state after them.
#[pyclass(frozen, get_all)]
pub struct Poll {
    /// Instances of the classes below, and of `Ticket`.
    events: Py<PyList>,
    /// Set once, if the connection has ended after these events.
    closed: Option<Py<Closed>>,
    pub unacknowledged_bytes: usize,
    pub has_output: bool,
    pub timer: Option<f64>,
}

impl Poll {
    pub fn new(py: Python<'_>) -> Self {
        Self {
            events: PyList::empty(py).unbind(),
            closed: None,
            unacknowledged_bytes: 0,
            has_output: false,
            timer: None,
        }
    }
}

/// The next bytes of a stream.
#[pyclass(frozen, get_all)]
pub struct StreamData {
    stream_id: u64,
    data: Py<PyBytes>,
    is_end: bool,
}

/// The peer has reset a stream, or this side has asked it to.
#[pyclass(frozen, get_all)]
pub struct StreamReset {
    stream_id: u64,
    code: u64,
}

impl StreamReset {
    fn new(id: StreamId, code: VarInt) -> Self {
        Self {
            stream_id: id.into(),
            code: code.into(),
        }
    }
}

/// The peer has asked this side to stop sending on a stream.
#[pyclass(frozen, get_all)]
pub struct StreamStopped {
    stream_id: u64,
    code: u64,
}

/// The handshake is complete. Python has yet to verify the peer.
#[pyclass(frozen)]
pub struct Connected;

/// The peer allows more streams.
#[pyclass(frozen)]
pub struct StreamsAvailable;

/// How a connection has ended.
#[pyclass(frozen, get_all)]
#[derive(Default)]
pub struct Closed {
    code: u64,
    /// Whether the code is the application's rather than QUIC's.
    is_application: bool,
    message: String,
    by_peer: bool,
    /// Whether neither side has sent a close frame.
    is_silent: bool,
}

impl Closed {
    /// Return None if Python has closed the connection itself.
    fn from_error(error: ConnectionError) -> Option<Self> {
        let local = |code: u64, message: String| Self {
            code,
            message,
            ..Self::default()
        };
        let by_peer = |code: u64, reason: &[u8]| Self {
            by_peer: true,
            ..local(code, String::from_utf8_lossy(reason).into_owned())
        };
        Some(match error {
            ConnectionError::ApplicationClosed(close) => Self {
                is_application: true,
                ..by_peer(close.error_code.into(), &close.reason)
            },
            ConnectionError::ConnectionClosed(close) => by_peer(close.error_code.into(), &close.reason),
            ConnectionError::TransportError(error) => local(error.code.into(), error.reason),
            ConnectionError::TimedOut => Self {
                is_silent: true,
                ..local(INTERNAL_ERROR, "Idle timeout".into())
            },
            ConnectionError::Reset => Self {
                is_silent: true,
                ..by_peer(
                    INTERNAL_ERROR,
                    b"the peer has lost this connection, probably in a restart",
                )
            },
            ConnectionError::VersionMismatch | ConnectionError::CidsExhausted => {
                local(INTERNAL_ERROR, error.to_string())
            }
            ConnectionError::LocallyClosed => return None,
        })
    }
}

/// Handle quinn's events, and add those that concern Python to `poll`.
pub fn collect(py: Python<'_>, link: &mut Link, poll: &mut Poll) -> PyResult<()> {
    let events = poll.events.bind(py);
    for stopped in link.streams.take_stopped() {
        events.append(StreamReset::new(stopped.id, stopped.code))?;
    }
    while let Some(event) = link.quic.poll() {
        match event {
            Event::Connected => {
                complete_handshake(link);
                events.append(Connected)?;
            }
            Event::ConnectionLost { reason } => {
                if let (None, Some(closed)) = (&poll.closed, Closed::from_error(reason)) {
                    poll.closed = Some(Py::new(py, closed)?);
                }
            }
            Event::Stream(event) => handle_stream_event(link, events, event)?,
            Event::HandshakeDataReady | Event::DatagramReceived | Event::DatagramsUnblocked => {}
        }
    }
    link.handshake
        .take_ticket()
        .map_or(Ok(()), |ticket| events.append(ticket))
}

fn complete_handshake(link: &mut Link) {
    link.handshake.complete();
    if link.quic.has_0rtt() && link.quic.side().is_client() && !link.quic.accepted_0rtt() {
        link.streams.clear();
    }
    if link.quic.side().is_server() {
        link.transport.flight.confirm_handshake();
    }
    link.streams.end_handshake(&mut link.quic);
}

fn handle_stream_event(link: &mut Link, events: &Bound<'_, PyList>, event: StreamEvent) -> PyResult<()> {
    match event {
        StreamEvent::Opened { dir } => {
            for id in link.streams.accept(&mut link.quic, dir) {
                read_stream(link, events, id)?;
            }
            link.grow_streams(dir);
        }
        StreamEvent::Readable { id } => read_stream(link, events, id)?,
        StreamEvent::Writable { id } => link.streams.continue_writing(&mut link.quic, id),
        StreamEvent::Finished { id } => link.streams.end_sending(id),
        StreamEvent::Stopped { id, error_code } => {
            let (stream_id, code) = (id.into(), error_code.into());
            link.streams.reset(&mut link.quic, id, code);
            events.append(StreamStopped { stream_id, code })?;
        }
        StreamEvent::Available { .. } => events.append(StreamsAvailable)?,
    }
    Ok(())
}

fn read_stream(link: &mut Link, events: &Bound<'_, PyList>, id: StreamId) -> PyResult<()> {
    match link.streams.read(&mut link.quic, id) {
        Some(Input::Data { chunks, is_end }) => events.append(StreamData {
            stream_id: id.into(),
            data: join(events.py(), &chunks)?.unbind(),
            is_end,
        }),
        Some(Input::Reset { code }) => events.append(StreamReset::new(id, code)),
        None => Ok(()),
    }
}

fn join<'py>(py: Python<'py>, chunks: &[Bytes]) -> PyResult<Bound<'py, PyBytes>> {
    if let [only] = chunks {
        return Ok(PyBytes::new(py, only));
    }
    let size = chunks.iter().map(Bytes::len).sum::<usize>();
    // SAFETY: the object is new and has room for all chunks, which are copied before anybody else sees it. PyO3 would
    // fill it with zeros first.
    unsafe {
        let joined = Bound::from_owned_ptr_or_err(py, ffi::PyBytes_FromStringAndSize(std::ptr::null(), size as isize))?;
        let mut at = ffi::PyBytes_AsString(joined.as_ptr()).cast::<u8>();
        for chunk in chunks {
            at.copy_from_nonoverlapping(chunk.as_ptr(), chunk.len());
            at = at.add(chunk.len());
        }
        Ok(joined.cast_into_unchecked())
    }
}

#[cfg(test)]
mod tests {
    use quinn_proto::ApplicationClose;

    use super::*;

    #[test]
    fn the_reason_of_the_peer_is_kept_even_if_it_is_not_utf_8() {
        let close = ApplicationClose {
            error_code: VarInt::from_u32(7),
            reason: Bytes::from_static(b"bye \xFF"),
        };
        let closed = Closed::from_error(ConnectionError::ApplicationClosed(close)).unwrap();
        assert_eq!((closed.code, closed.message.as_str()), (7, "bye \u{FFFD}"));
        assert!(closed.is_application && closed.by_peer && !closed.is_silent);
    }

    #[test]
    fn timeouts_and_stateless_resets_are_silent() {
        let timed_out = Closed::from_error(ConnectionError::TimedOut).unwrap();
        assert!(timed_out.is_silent && !timed_out.by_peer);
        let reset = Closed::from_error(ConnectionError::Reset).unwrap();
        assert!(reset.is_silent && reset.by_peer);
        assert!(Closed::from_error(ConnectionError::LocallyClosed).is_none());
    }
}
