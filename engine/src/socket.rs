//! The UDP socket of a port, read and written in batches. It belongs to Python, which closes it.
//!
//! The kernel joins received datagrams that follow each other, and splits those to send (udp(7), UDP_GRO, UDP_SEGMENT).
//! A datagram that it does not take is lost and counted; QUIC repeats what matters.
//!
//! * Whether the kernel splits datagrams is tried once, at the start. If it refuses a batch later, only that batch is sent
//!   one by one: the cause may be one route, one peer or one moment.
//! * Datagrams are not fragmented (RFC 9000, 14). The kernel refuses those that exceed the MTU that it knows for the path.

use std::io::{Error, ErrorKind, Result};
use std::mem::{size_of, zeroed};
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::os::fd::{AsRawFd, RawFd};
use std::ptr::null_mut;
use std::sync::OnceLock;
use std::time::Duration;

use libc::{c_int, cmsghdr, in_pktinfo, in6_pktinfo, iovec, mmsghdr, msghdr, socklen_t};
use pyo3::prelude::*;
use socket2::{SockAddr, SockAddrStorage};

use crate::transport::SAFE_BYTES;

/// Messages to read at a time; each holds datagrams of one source and size that follow each other.
pub const MESSAGES: usize = 8;
const MESSAGE_BYTES: usize = 1 << 16;
/// A message from this size on is part of a bulk transfer. It and the next ones are read one at a time.
const BULK_BYTES: usize = 16 << 10;
const BULK_READS: u32 = 16;
/// Space for control messages, aligned as they need it: an address and a size, each with its header.
const CONTROL_WORDS: usize = 12;
/// The errors if it, a device or a route cannot split datagrams.
const UNSUPPORTED: [i32; 4] = [libc::EIO, libc::EINVAL, libc::ENOPROTOOPT, libc::EOPNOTSUPP];
/// A local address that no longer exists.
const GONE: [i32; 3] = [libc::EINVAL, libc::EADDRNOTAVAIL, libc::ENETUNREACH];
const CLOSED: RawFd = -1;

type Control = [u64; CONTROL_WORDS];

/// The counters of a socket.
#[pyclass(frozen, get_all)]
#[derive(Clone, Copy, Default)]
pub struct Traffic {
    pub received: u64,
    pub received_bytes: u64,
    pub sent: u64,
    pub sent_bytes: u64,
    pub refused: u64,
    /// Whether the kernel splits batches: it can, and has not refused the last one as unsupported.
    pub is_batching: bool,
}

/// The result of sending datagrams.
#[derive(Default)]
pub struct Sent {
    pub datagrams: usize,
    bytes: usize,
    /// Whether some were refused because they exceed the MTU of the path.
    pub is_too_large: bool,
}

/// One of this machine's addresses, which answers to a peer must come from.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum LocalAddress {
    V4([u8; 4]),
    /// With the number of the interface, for a link-local address.
    V6([u8; 16], u32),
}

impl LocalAddress {
    /// Read the kernel's information about a datagram: `in_pktinfo` or `in6_pktinfo`.
    pub fn from_info(info: &[u8]) -> Option<Self> {
        if info.len() == size_of::<in_pktinfo>() {
            return Some(Self::V4(info[4..8].try_into().ok()?)); // after the interface; the destination follows
        }
        let ip: [u8; 16] = info.get(..16)?.try_into().ok()?;
        let interface = u32::from_ne_bytes(info.get(16..20)?.try_into().ok()?);
        let is_link_local = ip[0] == 0xFE && ip[1] & 0xC0 == 0x80;
        Some(Self::V6(ip, if is_link_local { interface } else { 0 })) // others may have another route by now
    }
}

/// Datagrams of one source and size that follow each other; the last one may be shorter.
pub struct Message {
    pub source: SocketAddr,
    pub segment_bytes: usize,
    /// The kernel's information about where they arrived, if Python has asked for it.
    pub info: Option<ControlMessage>,
    start: usize,
    size: usize,
}

/// Ancillary data, as in cmsg(3).
pub struct ControlMessage {
    pub level: c_int,
    pub kind: c_int,
    pub data: Vec<u8>,
}

pub struct Socket {
    descriptor: RawFd,
    buffer: Vec<u8>,
    can_split: bool,
    /// How many of the next reads take one message.
    bulk_reads: u32,
    /// Whether the last `read` returned as many messages as it may.
    pub may_have_more: bool,
    pub traffic: Traffic,
}

impl Socket {
    /// Use a non-blocking socket, until `leave` is called.
    pub fn new(descriptor: RawFd) -> Self {
        let join: c_int = 1;
        // Before Linux 5.0 this fails, and every datagram is a message.
        let _ = set_option(descriptor, libc::SOL_UDP, libc::UDP_GRO, join);
        set_fragmentation(descriptor, libc::IP_PMTUDISC_DO);
        static CAN_SPLIT: OnceLock<bool> = OnceLock::new();
        let can_split = *CAN_SPLIT.get_or_init(|| {
            let is_known = option(descriptor, libc::SOL_UDP, libc::UDP_SEGMENT).is_ok();
            is_known && try_splitting().unwrap_or(true)
        });
        Self {
            descriptor,
            buffer: Vec::new(),
            can_split,
            bulk_reads: 0,
            may_have_more: false,
            traffic: Traffic {
                is_batching: can_split,
                ..Traffic::default()
            },
        }
    }

    /// Never touch the socket again: its number may soon belong to another file.
    pub fn leave(&mut self) {
        self.descriptor = CLOSED;
        self.buffer = Vec::new();
    }

    /// Read messages that wait, up to a number.
    ///
    /// Long ones are read one at a time, so that each is processed while it is in the processor's cache.
    pub fn read(&mut self, max_messages: usize) -> Result<Vec<Message>> {
        let max_messages = if self.bulk_reads > 0 {
            1
        } else {
            max_messages.min(MESSAGES)
        };
        if self.buffer.is_empty() {
            self.buffer = vec![0; MESSAGES * MESSAGE_BYTES];
        }
        let mut names: [SockAddrStorage; MESSAGES] = std::array::from_fn(|_| SockAddrStorage::zeroed());
        let mut controls: [Control; MESSAGES] = [[0; CONTROL_WORDS]; MESSAGES];
        // SAFETY: all zeros are valid for these structures.
        let mut parts: [iovec; MESSAGES] = unsafe { zeroed() };
        // SAFETY: as above.
        let mut headers: [mmsghdr; MESSAGES] = unsafe { zeroed() };
        for (index, buffer) in self.buffer.as_chunks_mut::<MESSAGE_BYTES>().0.iter_mut().enumerate() {
            parts[index].iov_base = buffer.as_mut_ptr().cast();
            parts[index].iov_len = buffer.len();
            let header = &mut headers[index].msg_hdr;
            header.msg_name = (&raw mut names[index]).cast();
            header.msg_namelen = size_of::<SockAddrStorage>() as socklen_t;
            header.msg_iov = &raw mut parts[index];
            header.msg_iovlen = 1;
            header.msg_control = (&raw mut controls[index]).cast();
            header.msg_controllen = size_of::<Control>() as _; // such lengths have another type with musl
        }
        // SAFETY: the headers describe memory that outlives the call.
        let count = unsafe {
            libc::recvmmsg(
                self.descriptor,
                headers.as_mut_ptr(),
                max_messages as u32,
                0,
                null_mut(),
            )
        };
        let count = usize::try_from(count).map_err(|_| Error::last_os_error())?;
        let mut messages = Vec::with_capacity(count);
        for (index, (header, name)) in headers.iter().zip(names).take(count).enumerate() {
            // SAFETY: the kernel has filled in the name and its length.
            let Some(source) = unsafe { SockAddr::new(name, header.msg_hdr.msg_namelen) }.as_socket() else {
                continue;
            };
            let mut message = Message {
                source,
                segment_bytes: header.msg_len as usize,
                info: None,
                start: index * MESSAGE_BYTES,
                size: header.msg_len as usize,
            };
            // SAFETY: the kernel has filled in the control messages of this header.
            unsafe { read_control(&header.msg_hdr, &mut message) };
            self.traffic.received += message.size.div_ceil(message.segment_bytes.max(1)).max(1) as u64;
            self.traffic.received_bytes += message.size as u64;
            messages.push(message);
        }
        self.may_have_more = count == max_messages;
        let is_bulk = messages.iter().any(|message| message.size >= BULK_BYTES);
        self.bulk_reads = if is_bulk {
            BULK_READS
        } else {
            self.bulk_reads.saturating_sub(1)
        };
        Ok(messages)
    }

    /// Return each datagram of a message from the last `read`; an empty one counts, too.
    pub fn datagrams<'a>(&'a self, message: &'a Message) -> impl Iterator<Item = (&'a Message, &'a [u8])> {
        let data = &self.buffer[message.start..message.start + message.size];
        let empty = data.is_empty().then_some(data);
        let each = data.chunks(message.segment_bytes.max(1)).chain(empty);
        each.map(move |datagram| (message, datagram))
    }

    /// Send datagrams that follow each other.
    pub fn send(&mut self, data: &[u8], segment_bytes: usize, to: SocketAddr, from: Option<LocalAddress>) -> Sent {
        let count = data.len().div_ceil(segment_bytes);
        let split = || send_message(self.descriptor, data, Some(segment_bytes), to, from);
        let sent = match (count > 1 && self.can_split).then(split) {
            None => self.send_each(data, segment_bytes, to, from),
            Some(Ok(())) => {
                self.traffic.is_batching = true;
                Sent {
                    datagrams: count,
                    bytes: data.len(),
                    is_too_large: false,
                }
            }
            Some(Err(error)) if error.kind() == ErrorKind::WouldBlock => Sent::default(),
            Some(Err(error)) => {
                let sent = self.send_each(data, segment_bytes, to, from);
                self.traffic.is_batching &= !(is_one_of(&error, &UNSUPPORTED) && sent.datagrams == count);
                sent
            }
        };
        self.traffic.sent += sent.datagrams as u64;
        self.traffic.sent_bytes += sent.bytes as u64;
        self.traffic.refused += (count - sent.datagrams) as u64;
        sent
    }

    fn send_each(&self, data: &[u8], segment_bytes: usize, to: SocketAddr, from: Option<LocalAddress>) -> Sent {
        let mut sent = Sent::default();
        for datagram in data.chunks(segment_bytes) {
            match self.send_one(datagram, to, from) {
                Ok(()) => {
                    sent.datagrams += 1;
                    sent.bytes += datagram.len();
                }
                Err(error) => sent.is_too_large |= is_one_of(&error, &[libc::EMSGSIZE]),
            }
        }
        sent
    }

    /// Send one datagram. An error may belong to an earlier one, so it is tried again, once.
    fn send_one(&self, data: &[u8], to: SocketAddr, from: Option<LocalAddress>) -> Result<()> {
        let send = |from| send_message(self.descriptor, data, None, to, from);
        match send(from) {
            Err(error) if is_one_of(&error, &[libc::EMSGSIZE]) && data.len() <= SAFE_BYTES.into() => {
                // QUIC has no smaller datagrams, and must ignore ICMP messages that ask for them (RFC 9000, 14.2.1).
                set_fragmentation(self.descriptor, libc::IP_PMTUDISC_WANT);
                let result = send(from);
                set_fragmentation(self.descriptor, libc::IP_PMTUDISC_DO);
                result
            }
            Err(error) if error.kind() != ErrorKind::WouldBlock => send(from.filter(|_| !is_one_of(&error, &GONE))),
            result => result,
        }
    }
}

fn is_one_of(error: &Error, codes: &[i32]) -> bool {
    error.raw_os_error().is_some_and(|code| codes.contains(&code))
}

/// Send a batch to a socket of this process, and return whether it arrives split; an error without a loopback device.
///
/// Linux before 4.18, and some sandboxes, ignore the request and send one large datagram.
fn try_splitting() -> Result<bool> {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
    let address = socket.local_addr()?;
    socket.connect(address)?;
    socket.set_read_timeout(Some(Duration::from_millis(50)))?;
    let mut data = [0; 2 * SAFE_BYTES as usize];
    send_message(socket.as_raw_fd(), &data, Some(SAFE_BYTES.into()), address, None)?;
    Ok(socket.recv(&mut data)? == usize::from(SAFE_BYTES))
}

/// Set what happens to datagrams above the MTU; the modes have the same numbers in both versions of IP.
fn set_fragmentation(descriptor: RawFd, mode: c_int) {
    if set_option(descriptor, libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER, mode).is_err() {
        let _ = set_option(descriptor, libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, mode);
    }
}

fn send_message(
    descriptor: RawFd,
    data: &[u8],
    segment_bytes: Option<usize>,
    to: SocketAddr,
    from: Option<LocalAddress>,
) -> Result<()> {
    let name = SockAddr::from(to);
    let mut part = iovec {
        iov_base: data.as_ptr().cast_mut().cast(), // the kernel only reads it
        iov_len: data.len(),
    };
    let mut control: Control = [0; CONTROL_WORDS];
    // SAFETY: all zeros are valid for this structure.
    let mut header: msghdr = unsafe { zeroed() };
    header.msg_name = name.as_ptr().cast_mut().cast();
    header.msg_namelen = name.len();
    header.msg_iov = &raw mut part;
    header.msg_iovlen = 1;
    header.msg_control = (&raw mut control).cast();
    let mut used = 0;
    match from {
        Some(LocalAddress::V4(ip)) => {
            // SAFETY: all zeros are valid for this structure.
            let mut info: in_pktinfo = unsafe { zeroed() };
            info.ipi_spec_dst.s_addr = u32::from_ne_bytes(ip);
            used += add_control(&mut control, used, libc::IPPROTO_IP, libc::IP_PKTINFO, info);
        }
        Some(LocalAddress::V6(ip, interface)) => {
            let info = in6_pktinfo {
                ipi6_addr: libc::in6_addr { s6_addr: ip },
                ipi6_ifindex: interface,
            };
            used += add_control(&mut control, used, libc::IPPROTO_IPV6, libc::IPV6_PKTINFO, info);
        }
        None => {}
    }
    if let Some(size) = segment_bytes {
        used += add_control(&mut control, used, libc::SOL_UDP, libc::UDP_SEGMENT, size as u16);
    }
    header.msg_controllen = used as _;
    // SAFETY: the header describes memory that outlives the call.
    let sent = unsafe { libc::sendmsg(descriptor, &raw const header, 0) };
    if sent < 0 { Err(Error::last_os_error()) } else { Ok(()) }
}

/// Read the size of joined datagrams, and where they arrived.
///
/// # Safety
/// The kernel must have filled in the header's control messages.
unsafe fn read_control(header: &msghdr, message: &mut Message) {
    // SAFETY: the kernel has written each message's length, and the macros stay within the header's buffer.
    unsafe {
        let mut at = libc::CMSG_FIRSTHDR(header);
        while let Some(one) = at.as_ref() {
            let data = libc::CMSG_DATA(at);
            match (one.cmsg_level, one.cmsg_type) {
                (libc::SOL_UDP, libc::UDP_GRO) => {
                    message.segment_bytes = data.cast::<c_int>().read_unaligned() as usize;
                }
                (level @ libc::IPPROTO_IP, kind @ libc::IP_PKTINFO)
                | (level @ libc::IPPROTO_IPV6, kind @ libc::IPV6_PKTINFO) => {
                    #[allow(clippy::unnecessary_cast)] // not with musl
                    let size = one.cmsg_len as usize - libc::CMSG_LEN(0) as usize;
                    let data = std::slice::from_raw_parts(data, size).to_vec();
                    message.info = Some(ControlMessage { level, kind, data });
                }
                _ => {}
            }
            at = libc::CMSG_NXTHDR(header, at);
        }
    }
}

/// Add a control message after those that use the first bytes; return how many bytes it uses.
fn add_control<T>(control: &mut Control, used: usize, level: c_int, kind: c_int, content: T) -> usize {
    let size = size_of::<T>() as u32;
    // SAFETY: this only computes sizes.
    let (length, space) = unsafe { (libc::CMSG_LEN(size) as usize, libc::CMSG_SPACE(size) as usize) };
    assert!(used + space <= size_of::<Control>());
    // SAFETY: the message fits, as checked, and `used` is a sum of sizes that keep it aligned.
    unsafe {
        let header = control.as_mut_ptr().cast::<u8>().add(used).cast::<cmsghdr>();
        (*header).cmsg_len = length as _;
        (*header).cmsg_level = level;
        (*header).cmsg_type = kind;
        libc::CMSG_DATA(header).cast::<T>().write_unaligned(content);
    }
    space
}

/// Return the number of a network interface of this machine.
pub fn interface_number(name: &str) -> Option<u32> {
    let name = std::ffi::CString::new(name).ok()?;
    // SAFETY: the name ends with a zero.
    let number = unsafe { libc::if_nametoindex(name.as_ptr()) };
    (number > 0).then_some(number)
}

fn option(descriptor: RawFd, level: c_int, name: c_int) -> Result<c_int> {
    let (mut value, mut size) = (0, size_of::<c_int>() as socklen_t);
    let pointer: *mut c_int = &raw mut value;
    // SAFETY: the value has the size that is passed.
    let done = unsafe { libc::getsockopt(descriptor, level, name, pointer.cast(), &raw mut size) };
    if done == 0 {
        Ok(value)
    } else {
        Err(Error::last_os_error())
    }
}

fn set_option(descriptor: RawFd, level: c_int, name: c_int, value: c_int) -> Result<()> {
    let pointer: *const c_int = &raw const value;
    // SAFETY: the value has the size that is passed.
    let done = unsafe { libc::setsockopt(descriptor, level, name, pointer.cast(), size_of::<c_int>() as socklen_t) };
    if done == 0 { Ok(()) } else { Err(Error::last_os_error()) }
}
