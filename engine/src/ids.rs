//! Connection ids: derived from a seed, and recorded so that the endpoint knows their connections.
//!
//! An id ends with a tag, by which a later process at the same address recognizes it and answers with a stateless reset.
//! `rpcnet/_net/quic/resets.py` describes the format, which is the same with both engines.

use std::mem;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use quinn_proto::{ConnectionId, ConnectionIdGenerator, InvalidCid};
use ring::hmac;

/// The length of a local id, in both engines.
pub const ID_BYTES: usize = 8;
const RANDOM_BYTES: usize = 6;

/// A source of ids, shared with quinn.
#[derive(Clone)]
pub struct IdGenerator(Arc<Mutex<Inner>>);

struct Inner {
    key: hmac::Key,
    reset_key: hmac::Key,
    count: u64,
    issued: Vec<ConnectionId>,
}

impl IdGenerator {
    pub fn new(seed: &[u8], reset_key: hmac::Key) -> Self {
        let key = hmac::Key::new(hmac::HMAC_SHA256, seed);
        Self(Arc::new(Mutex::new(Inner {
            key,
            reset_key,
            count: 0,
            issued: Vec::new(),
        })))
    }

    /// Run code of quinn's endpoint, and return the ids that it has issued with its result.
    pub fn issued_by<T>(&self, run: impl FnOnce() -> T) -> (T, Vec<ConnectionId>) {
        self.forget_issued();
        let result = run();
        (result, mem::take(&mut self.lock().issued))
    }

    pub fn forget_issued(&self) {
        self.lock().issued.clear();
    }

    /// Return an id for the first packet of a client, which belongs to no connection of this side.
    pub fn random(&self) -> ConnectionId {
        self.lock().next()
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Inner {
    fn next(&mut self) -> ConnectionId {
        self.count += 1;
        let random = hmac::sign(&self.key, &self.count.to_le_bytes());
        self.with_tag(&random.as_ref()[..RANDOM_BYTES])
    }

    fn with_tag(&self, random: &[u8]) -> ConnectionId {
        let tag = hmac::sign(&self.reset_key, random);
        ConnectionId::new(&[random, &tag.as_ref()[..ID_BYTES - RANDOM_BYTES]].concat())
    }
}

impl ConnectionIdGenerator for IdGenerator {
    fn generate_cid(&mut self) -> ConnectionId {
        let mut inner = self.lock();
        let id = inner.next();
        inner.issued.push(id);
        id
    }

    fn validate(&self, id: &ConnectionId) -> Result<(), InvalidCid> {
        let is_ours = id.len() == ID_BYTES && *id == self.lock().with_tag(&id[..RANDOM_BYTES]);
        is_ours.then_some(()).ok_or(InvalidCid)
    }

    fn cid_len(&self) -> usize {
        ID_BYTES
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn generator(seed: &[u8], reset_key: &[u8]) -> IdGenerator {
        IdGenerator::new(seed, hmac::Key::new(hmac::HMAC_SHA256, reset_key))
    }

    #[test]
    fn the_seed_decides_the_ids() {
        let first_two = |seed| {
            let mut ids = generator(seed, b"key");
            [ids.generate_cid(), ids.generate_cid()]
        };
        let [first, second] = first_two(b"a");
        assert_ne!(first, second);
        assert_eq!(first_two(b"a"), [first, second]);
        assert_ne!(first_two(b"b")[0], first);
    }

    #[test]
    fn a_later_process_recognizes_an_id_only_with_the_same_reset_key() {
        let id = generator(b"a", b"key").generate_cid();
        assert!(generator(b"b", b"key").validate(&id).is_ok());
        assert!(generator(b"a", b"other").validate(&id).is_err());
        assert!(generator(b"a", b"key").validate(&ConnectionId::new(&id[..3])).is_err());
    }

    #[test]
    fn only_the_ids_issued_during_a_call_belong_to_it() {
        let ids = generator(b"a", b"key");
        let mut of_quinn = ids.clone();
        of_quinn.generate_cid();
        let (id, issued) = ids.issued_by(|| {
            ids.random();
            of_quinn.generate_cid()
        });
        assert_eq!(issued, [id]);
    }
}
