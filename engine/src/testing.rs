//! A client and a server that exchange datagrams in memory and in virtual time, for tests. They need no interpreter.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use quinn_proto::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn_proto::{ClientConfig, ConnectionHandle, DatagramEvent, EndpointConfig, Event, ServerConfig};
use quinn_proto::{StreamEvent, StreamId};
use ring::signature::{Ed25519KeyPair, KeyPair};
use rustls::DigitallySignedStruct;
use rustls::pki_types::PrivateKeyDer;

use crate::clock::Clock;
use crate::signatures::FallbackVerifier;
use crate::streams::{Input, Streams};
use crate::tls::{Handshake, Ticket, Tls};
use crate::transport::{SAFE_BYTES, Settings, Transport};

pub const WALL_START: f64 = 1e9;
pub const TICKET_LIFETIME: f64 = 3600.0;
pub const MAX_SESSIONS: usize = 4;
pub const WINDOW_BYTES: u32 = 1 << 20;
const STEP_SECONDS: f64 = 0.005;
const ADDRESS: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 7946);

fn der(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    let size = u8::try_from(content.len()).unwrap();
    let header: &[u8] = if size < 0x80 { &[tag, size] } else { &[tag, 0x81, size] };
    [header, &content].concat()
}

fn sequence(parts: &[&[u8]]) -> Vec<u8> {
    der(0x30, parts)
}

fn ed25519() -> Vec<u8> {
    sequence(&[&der(0x06, &[&[0x2B, 0x65, 0x70]])])
}

/// Return the private key with a number, as PKCS #8.
fn key(number: u8) -> Vec<u8> {
    sequence(&[
        &der(0x02, &[&[0]]),
        &ed25519(),
        &der(0x04, &[&der(0x04, &[&[number; 32]])]),
    ])
}

/// Return a certificate with nothing but that public key, which is all that the engine reads.
fn certificate(number: u8) -> Vec<u8> {
    let pair = Ed25519KeyPair::from_seed_unchecked(&[number; 32]).unwrap();
    let public_key = sequence(&[&ed25519(), &der(0x03, &[&[0], pair.public_key().as_ref()])]);
    let (version, serial, empty) = (der(0xA0, &[&der(0x02, &[&[2]])]), der(0x02, &[&[1]]), sequence(&[]));
    let body = sequence(&[&version, &serial, &ed25519(), &empty, &empty, &empty, &public_key]);
    sequence(&[&body, &ed25519(), &der(0x03, &[&[0; 65]])])
}

/// Let a side present one certificate and sign with a key; they match if the numbers do.
pub fn set_credentials(tls: &Tls, certificate_number: u8, key_number: u8) {
    let other = PrivateKeyDer::try_from(key(0xFF)).unwrap();
    let unused = rustls::crypto::ring::sign::any_supported_type(&other).unwrap();
    tls.set_credentials(vec![certificate(certificate_number)], key(key_number), unused)
        .unwrap();
}

#[derive(Debug)]
struct NoFallback;

impl FallbackVerifier for NoFallback {
    fn accepts(&self, _: &[u8], _: &[u8], _: &DigitallySignedStruct) -> bool {
        false
    }
}

/// The TLS state of both sides and their clock, which outlive connections.
pub struct Network {
    pub clock: Clock,
    seconds: f64,
    pub client: Tls,
    pub server: Tls,
}

pub struct Pair {
    pub client: Side,
    pub server: Side,
}

/// One end of a connection.
pub struct Side {
    endpoint: quinn_proto::Endpoint,
    handle: ConnectionHandle,
    pub quic: quinn_proto::Connection,
    pub handshake: Handshake,
    pub streams: Streams<Vec<u8>>,
    /// Everything that was read, in order.
    pub inputs: Vec<(StreamId, Input)>,
}

fn transport() -> Transport {
    let settings = Settings {
        max_datagram_bytes: SAFE_BYTES,
        max_probe_bytes: 0,
        window_bytes: WINDOW_BYTES,
        idle_timeout: 60.0,
        uses_bbr: false,
    };
    Transport::new(&settings).ok().unwrap()
}

impl Network {
    pub fn new() -> Self {
        let clock = Clock::new(0.0, WALL_START);
        let tls = |number| {
            let tls = Tls::new(
                clock.unix_clock.clone(),
                MAX_SESSIONS,
                TICKET_LIFETIME,
                Arc::new(NoFallback),
            );
            set_credentials(&tls, number, number);
            tls
        };
        let (client, server) = (tls(1), tls(2));
        Self {
            clock,
            seconds: 0.0,
            client,
            server,
        }
    }

    pub fn advance(&mut self, seconds: f64) -> Instant {
        self.seconds += seconds;
        self.clock.set(self.seconds)
    }

    /// Open a connection, and run its handshake to the end.
    pub fn connect(&mut self, ticket: Option<&Ticket>) -> Pair {
        let now = self.clock.now();
        let (tls, handshake) = self.client.client(ticket, false).unwrap();
        let mut config = ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).unwrap()));
        config.transport_config(transport().config());
        let mut endpoint = quinn_proto::Endpoint::new(Arc::new(EndpointConfig::default()), None, false, None);
        let (handle, quic) = endpoint.connect(now, config, ADDRESS, "127.0.0.1").unwrap();
        let mut client = Side::new(endpoint, handle, quic, handshake);

        let (tls, handshake) = self.server.server(true, false).unwrap();
        let mut config = ServerConfig::with_crypto(Arc::new(QuicServerConfig::try_from(tls).unwrap()));
        config.transport_config(transport().config());
        let mut endpoint = quinn_proto::Endpoint::new(Arc::default(), Some(Arc::new(config)), false, None);
        let first = client.transmit(now).unwrap();
        let event = endpoint.handle(now, ADDRESS, None, None, first.as_slice().into(), &mut Vec::new());
        let Some(DatagramEvent::NewConnection(incoming)) = event else {
            panic!("the first datagram opened no connection");
        };
        let (handle, quic) = endpoint.accept(incoming, now, &mut Vec::new(), None).unwrap();
        let server = Side::new(endpoint, handle, quic, handshake);

        let mut pair = Pair { client, server };
        self.run(&mut pair);
        pair
    }

    /// Exchange datagrams for two seconds.
    pub fn run(&mut self, Pair { client, server }: &mut Pair) {
        for _ in 0..(2.0 / STEP_SECONDS) as usize {
            let now = self.advance(STEP_SECONDS);
            client.send_to(server, now);
            server.send_to(client, now);
        }
    }
}

impl Side {
    fn new(
        endpoint: quinn_proto::Endpoint,
        handle: ConnectionHandle,
        quic: quinn_proto::Connection,
        handshake: Handshake,
    ) -> Self {
        Self {
            endpoint,
            handle,
            quic,
            handshake,
            streams: Streams::new(),
            inputs: Vec::new(),
        }
    }

    /// Return all bytes that were read from a stream.
    pub fn received(&self, stream: StreamId) -> Vec<u8> {
        let parts = self.inputs.iter().filter_map(|(id, input)| match input {
            Input::Data { chunks, .. } if *id == stream => Some(chunks.concat()),
            _ => None,
        });
        parts.flatten().collect()
    }

    fn transmit(&mut self, now: Instant) -> Option<Vec<u8>> {
        let mut datagram = Vec::new();
        self.streams.update_priorities(&mut self.quic);
        self.quic.poll_transmit(now, 1, &mut datagram).map(|_| datagram)
    }

    fn send_to(&mut self, peer: &mut Self, now: Instant) {
        self.quic.handle_timeout(now);
        while let Some(datagram) = self.transmit(now) {
            let event = peer
                .endpoint
                .handle(now, ADDRESS, None, None, datagram.as_slice().into(), &mut Vec::new());
            if let Some(DatagramEvent::ConnectionEvent(_, event)) = event {
                peer.quic.handle_event(event);
            }
        }
        peer.handle_events();
    }

    fn handle_events(&mut self) {
        while let Some(event) = self.quic.poll_endpoint_events() {
            if let Some(answer) = self.endpoint.handle_event(self.handle, event) {
                self.quic.handle_event(answer);
            }
        }
        while let Some(event) = self.quic.poll() {
            let mut readable = Vec::new();
            match event {
                Event::Connected => self.handshake.complete(),
                Event::Stream(StreamEvent::Opened { dir }) => readable = self.streams.accept(&mut self.quic, dir),
                Event::Stream(StreamEvent::Readable { id }) => readable.push(id),
                Event::Stream(StreamEvent::Writable { id }) => self.streams.continue_writing(&mut self.quic, id),
                Event::Stream(StreamEvent::Finished { id }) => self.streams.end_sending(id),
                _ => {}
            }
            for id in readable {
                let input = self.streams.read(&mut self.quic, id);
                self.inputs.extend(input.map(|input| (id, input)));
            }
        }
    }
}
