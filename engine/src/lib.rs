//! The native QUIC engine of rpcnet: quinn-proto and rustls, driven from Python.
//!
//! The engine has no clock and starts no work by itself. Python passes the time and datagrams, and gets datagrams
//! and events back; or it lends the engine its socket and says when to read and write. Errors that a peer causes affect
//! only its own connection.

mod activity;
mod allowance;
mod clock;
mod codec;
mod congestion;
mod connection;
mod delivery;
mod endpoint;
mod events;
mod frames;
mod ids;
mod link;
mod panics;
mod reordering;
mod signatures;
#[cfg(target_os = "linux")]
mod socket;
mod streams;
#[cfg(test)]
mod testing;
mod tls;
mod transport;

use pyo3::prelude::*;

#[pymodule]
fn _native(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add("__version__", env!("CARGO_PKG_VERSION"))?;
    module.add_function(wrap_pyfunction!(frames::split_frames, module)?)?;
    module.add_class::<codec::Codec>()?;
    module.add_class::<codec::Copier>()?;
    module.add_class::<endpoint::Endpoint>()?;
    module.add_class::<endpoint::Incoming>()?;
    module.add_class::<endpoint::OverAllowance>()?;
    module.add_class::<connection::Connection>()?;
    module.add_class::<connection::Transmit>()?;
    module.add_class::<events::Poll>()?;
    module.add_class::<events::StreamData>()?;
    module.add_class::<events::StreamReset>()?;
    module.add_class::<events::StreamStopped>()?;
    module.add_class::<events::StreamsAvailable>()?;
    module.add_class::<events::Connected>()?;
    module.add_class::<events::Closed>()?;
    module.add_class::<tls::Ticket>()?;
    #[cfg(target_os = "linux")]
    {
        module.add_class::<connection::Written>()?;
        module.add_class::<endpoint::socket_input::SocketInput>()?;
        module.add_class::<endpoint::socket_input::Datagram>()?;
        module.add_class::<socket::Traffic>()?;
    }
    Ok(())
}
