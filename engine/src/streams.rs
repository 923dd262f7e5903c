//! The streams of one connection: output that waits for the peer, and input as Python reads it.
//!
//! Quinn sends all streams in turn. Long messages are sent one after another instead, so that the peer can use the first
//! while the second is on its way; short ones overtake them.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use bytes::{Buf, Bytes};
use quinn_proto::{Dir, ReadError, StreamId, VarInt, WriteError};

/// Acknowledgements free memory in steps of this size.
const PIECE_BYTES: usize = 64 << 10;

/// Messages above this size wait for earlier ones.
const LONG_BYTES: usize = 64 << 10;

/// The bytes of a message, which are sent without a copy: a Python object, except in tests.
pub trait Payload: AsRef<[u8]> + Send + Sync + 'static {}

impl<T: AsRef<[u8]> + Send + Sync + 'static> Payload for T {}

/// Part of a message that is waiting for its acknowledgement; quinn drops it afterwards.
struct Piece<P> {
    data: Arc<P>,
    range: Range<usize>,
    buffered: Arc<AtomicUsize>,
}

impl<P: Payload> AsRef<[u8]> for Piece<P> {
    fn as_ref(&self) -> &[u8] {
        &P::as_ref(&self.data)[self.range.clone()]
    }
}

impl<P> Drop for Piece<P> {
    fn drop(&mut self) {
        self.buffered.fetch_sub(self.range.len(), Ordering::Relaxed);
    }
}

/// A stream with at least one open half.
struct Stream {
    /// Data that flow control does not allow yet.
    waiting: VecDeque<Bytes>,
    /// Whether nothing more may be written.
    is_ended: bool,
    is_sending: bool,
    is_receiving: bool,
}

/// A long message that is not acknowledged; it is gone when its data is.
struct LongMessage<P> {
    id: StreamId,
    data: Weak<P>,
}

/// The result of reading a stream.
#[derive(Debug, PartialEq)]
pub enum Input {
    Data { chunks: Vec<Bytes>, is_end: bool },
    Reset { code: VarInt },
}

/// A stream on which this side has asked the peer to stop sending.
pub struct Stopped {
    pub id: StreamId,
    pub code: VarInt,
}

pub struct Streams<P> {
    open: HashMap<StreamId, Stream>,
    /// Quinn does not report the end of these.
    stopped: Vec<Stopped>,
    buffered: Arc<AtomicUsize>,
    /// Long messages in the order in which they are sent. The first has the priority of short ones.
    long: VecDeque<LongMessage<P>>,
    last_priority: i32,
    /// Whether reading has raised a flow control limit, which the peer must be told.
    pub has_output: bool,
    /// Bytes of early data that may still be sent; None once the handshake is complete.
    early_left: Option<usize>,
}

pub fn stream_id(id: u64) -> Option<StreamId> {
    VarInt::from_u64(id).ok().map(StreamId::from)
}

fn code(code: u64) -> VarInt {
    VarInt::from_u64(code).unwrap_or(VarInt::MAX)
}

impl<P: Payload> Streams<P> {
    pub fn new() -> Self {
        Self {
            open: HashMap::new(),
            stopped: Vec::new(),
            buffered: Arc::default(),
            long: VecDeque::new(),
            last_priority: 0,
            has_output: false,
            early_left: None,
        }
    }

    /// Send no more than this before the handshake is complete, so that the handshake has room.
    pub fn limit_early(&mut self, bytes: usize) {
        self.early_left = Some(bytes);
    }

    /// Send what had to wait for the end of the handshake.
    pub fn end_handshake(&mut self, quic: &mut quinn_proto::Connection) {
        self.early_left = None;
        let mut waiting: Vec<_> = self.open.keys().copied().collect();
        waiting.sort_unstable(); // so that runs can be repeated
        for id in waiting {
            self.continue_writing(quic, id);
        }
    }

    /// Bytes written and not acknowledged, sent or not.
    pub fn buffered(&self) -> usize {
        self.buffered.load(Ordering::Relaxed)
    }

    pub fn count(&self) -> usize {
        self.open.len()
    }

    /// Forget everything, after early data was rejected or the connection has ended.
    pub fn clear(&mut self) {
        self.open.clear();
    }

    pub fn open(&mut self, quic: &mut quinn_proto::Connection, dir: Dir) -> Option<u64> {
        let id = quic.streams().open(dir)?;
        self.add(id, true, dir == Dir::Bi);
        Some(id.into())
    }

    fn add(&mut self, id: StreamId, is_sending: bool, is_receiving: bool) {
        let stream = Stream {
            waiting: VecDeque::new(),
            is_ended: !is_sending,
            is_sending,
            is_receiving,
        };
        self.open.insert(id, stream);
    }

    /// Return the streams that the peer has opened.
    pub fn accept(&mut self, quic: &mut quinn_proto::Connection, dir: Dir) -> Vec<StreamId> {
        let mut accepted = Vec::new();
        while let Some(id) = quic.streams().accept(dir) {
            self.add(id, dir == Dir::Bi, true);
            accepted.push(id);
        }
        accepted
    }

    /// Queue data; return false if the stream was reset, stopped or finished.
    pub fn write(&mut self, quic: &mut quinn_proto::Connection, id: StreamId, data: P, end: bool) -> bool {
        let Some(stream) = self.open.get_mut(&id).filter(|stream| !stream.is_ended) else {
            return false;
        };
        let size = data.as_ref().len();
        let data = Arc::new(data);
        if size > LONG_BYTES {
            if !self.long.is_empty() {
                self.last_priority = self.last_priority.saturating_sub(1);
            }
            let _ = quic.send_stream(id).set_priority(self.last_priority);
            let data = Arc::downgrade(&data);
            self.long.push_back(LongMessage { id, data });
        }
        self.buffered.fetch_add(size, Ordering::Relaxed);
        for start in (0..size).step_by(PIECE_BYTES) {
            stream.waiting.push_back(Bytes::from_owner(Piece {
                range: start..size.min(start + PIECE_BYTES),
                data: data.clone(),
                buffered: self.buffered.clone(),
            }));
        }
        stream.is_ended = end;
        stream.push(quic, id, &mut self.early_left);
        true
    }

    /// Give the next long message its turn if the peer has acknowledged an earlier one.
    pub fn update_priorities(&mut self, quic: &mut quinn_proto::Connection) {
        if self.long.iter().all(|long| long.data.strong_count() > 0) {
            return;
        }
        let mut complete = Vec::new();
        self.long.retain(|long| {
            let is_waiting = long.data.strong_count() > 0;
            if !is_waiting {
                complete.push(long.id);
            }
            is_waiting
        });
        let is_over = |id| self.long.iter().all(|long| long.id != id);
        let over = complete.into_iter().filter(|&id| is_over(id));
        for id in over.chain(self.long.front().map(|first| first.id)) {
            let _ = quic.send_stream(id).set_priority(0);
        }
        if self.long.is_empty() {
            self.last_priority = 0;
        }
    }

    /// Write the waiting data that flow control allows by now.
    pub fn continue_writing(&mut self, quic: &mut quinn_proto::Connection, id: StreamId) {
        if let Some(stream) = self.open.get_mut(&id) {
            stream.push(quic, id, &mut self.early_left);
        }
    }

    /// Reset the sending half, if it is open.
    pub fn reset(&mut self, quic: &mut quinn_proto::Connection, id: StreamId, error: u64) {
        if let Some(stream) = self.open.get_mut(&id).filter(|stream| stream.is_sending) {
            stream.waiting.clear();
            stream.is_ended = true;
            let _ = quic.send_stream(id).reset(code(error));
            self.end_sending(id);
        }
    }

    /// Ask the peer to stop sending, if it still may.
    pub fn stop(&mut self, quic: &mut quinn_proto::Connection, id: StreamId, error: u64) {
        if self.open.get(&id).is_some_and(|stream| stream.is_receiving) {
            let _ = quic.recv_stream(id).stop(code(error));
            self.stopped.push(Stopped { id, code: code(error) });
            self.end_receiving(id);
        }
    }

    /// Return the streams that were stopped since the last call.
    pub fn take_stopped(&mut self) -> Vec<Stopped> {
        std::mem::take(&mut self.stopped)
    }

    /// Read everything that has arrived in order.
    pub fn read(&mut self, quic: &mut quinn_proto::Connection, id: StreamId) -> Option<Input> {
        if !self.open.get(&id)?.is_receiving {
            return None;
        }
        let mut receiving = quic.recv_stream(id);
        let mut chunks = receiving.read(true).ok()?;
        let mut data = Vec::new();
        let end = loop {
            match chunks.next(usize::MAX) {
                Ok(Some(chunk)) => data.push(chunk.bytes),
                Ok(None) => break true,
                Err(ReadError::Blocked) => break false,
                Err(ReadError::Reset(code)) => {
                    drop(chunks);
                    self.has_output = true;
                    self.end_receiving(id);
                    return Some(Input::Reset { code });
                }
            }
        };
        self.has_output |= chunks.finalize().should_transmit();
        if end {
            self.end_receiving(id);
        }
        (end || !data.is_empty()).then_some(Input::Data {
            chunks: data,
            is_end: end,
        })
    }

    /// Everything that was written to a stream has arrived, or the stream was reset.
    pub fn end_sending(&mut self, id: StreamId) {
        self.end(id, |stream| stream.is_sending = false);
    }

    fn end_receiving(&mut self, id: StreamId) {
        self.end(id, |stream| stream.is_receiving = false);
    }

    fn end(&mut self, id: StreamId, change: impl FnOnce(&mut Stream)) {
        if let Entry::Occupied(mut entry) = self.open.entry(id) {
            change(entry.get_mut());
            if !entry.get().is_sending && !entry.get().is_receiving {
                entry.remove();
            }
        }
    }
}

impl Stream {
    fn push(&mut self, quic: &mut quinn_proto::Connection, id: StreamId, early_left: &mut Option<usize>) {
        while let Some(piece) = self.waiting.front_mut() {
            let mut part = piece.slice(..piece.len().min(early_left.unwrap_or(usize::MAX)));
            if part.is_empty() {
                return;
            }
            match quic.send_stream(id).write_chunks(std::slice::from_mut(&mut part)) {
                Ok(written) => {
                    piece.advance(written.bytes);
                    if let Some(left) = early_left {
                        *left -= written.bytes;
                    }
                    if piece.is_empty() {
                        self.waiting.pop_front();
                    }
                }
                Err(WriteError::Blocked) => return,
                Err(WriteError::Stopped(_) | WriteError::ClosedStream) => {
                    self.waiting.clear();
                    return;
                }
            }
        }
        if self.is_ended && self.is_sending {
            let _ = quic.send_stream(id).finish();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Network, Pair, Side, WINDOW_BYTES};

    fn connect() -> (Network, Pair) {
        let mut network = Network::new();
        let pair = network.connect(None);
        (network, pair)
    }

    /// Open a unidirectional stream, and write to it.
    fn send(side: &mut Side, data: Vec<u8>, end: bool) -> StreamId {
        let id = stream_id(side.streams.open(&mut side.quic, Dir::Uni).unwrap()).unwrap();
        assert!(side.streams.write(&mut side.quic, id, data, end));
        id
    }

    #[test]
    fn a_message_above_the_window_arrives_whole_and_leaves_nothing_behind() {
        let (mut network, mut pair) = connect();
        let data: Vec<_> = (0..WINDOW_BYTES * 3 / 2).map(|index| (index % 251) as u8).collect();
        let id = send(&mut pair.client, data.clone(), true);
        assert_eq!(pair.client.streams.buffered(), data.len());
        network.run(&mut pair);
        assert!(pair.server.received(id) == data);
        assert_eq!(pair.client.streams.buffered(), 0);
        assert_eq!((pair.client.streams.count(), pair.server.streams.count()), (0, 0));
    }

    #[test]
    fn long_messages_go_one_after_another_and_short_ones_overtake_them() {
        let (mut network, mut pair) = connect();
        let [first, second, short] =
            [4 * LONG_BYTES, 2 * LONG_BYTES, 10].map(|size| send(&mut pair.client, vec![0; size], true));
        network.run(&mut pair);
        let ends = pair
            .server
            .inputs
            .iter()
            .filter(|(_, input)| matches!(input, Input::Data { is_end: true, .. }));
        assert_eq!(ends.map(|(id, _)| *id).collect::<Vec<_>>(), [short, first, second]);
    }

    #[test]
    fn a_finished_stream_accepts_no_data() {
        let (_, Pair { mut client, .. }) = connect();
        let id = send(&mut client, vec![1], true);
        assert!(!client.streams.write(&mut client.quic, id, vec![2], false));
    }

    #[test]
    fn a_reset_frees_the_data_and_reaches_the_peer_with_its_code() {
        let (mut network, mut pair) = connect();
        let id = send(&mut pair.client, vec![0; 2 * WINDOW_BYTES as usize], false);
        pair.client.streams.reset(&mut pair.client.quic, id, 7);
        network.run(&mut pair);
        assert_eq!(pair.server.inputs, [(id, Input::Reset { code: code(7) })]);
        assert_eq!((pair.client.streams.buffered(), pair.server.streams.count()), (0, 0));
    }

    #[test]
    fn a_stopped_stream_is_reported_once() {
        let (mut network, mut pair) = connect();
        let id = send(&mut pair.client, vec![1], false);
        network.run(&mut pair);
        let Side { streams, quic, .. } = &mut pair.server;
        streams.stop(quic, id, 7);
        streams.stop(quic, id, 8);
        let stopped: Vec<_> = streams.take_stopped().iter().map(|one| (one.id, one.code)).collect();
        assert_eq!(stopped, [(id, code(7))]);
        assert!(streams.take_stopped().is_empty());
    }

    #[test]
    fn data_above_the_early_limit_waits_for_the_end_of_the_handshake() {
        let (mut network, mut pair) = connect();
        pair.client.streams.limit_early(100);
        let id = send(&mut pair.client, vec![0; 300], true);
        network.run(&mut pair);
        assert_eq!(pair.server.received(id).len(), 100);
        pair.client.streams.end_handshake(&mut pair.client.quic);
        network.run(&mut pair);
        assert_eq!(pair.server.received(id).len(), 300);
    }
}
