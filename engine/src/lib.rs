//! The native QUIC engine of rpcnet: quinn-proto and rustls, driven from Python.
//!
//! The engine has no clock and does nothing of its own accord. Python passes the time and datagrams, and gets datagrams
//! and events back; or it lends the engine its socket and says when to read and write. Errors that a peer provokes affect
//! only its own connection.

mod clock;
mod codec;
mod congestion;
mod connection;
mod delivery;
mod endpoint;
mod ids;
mod reordering;
mod signatures;
#[cfg(target_os = "linux")]
mod socket;
mod streams;
mod tls;
mod transport;

use pyo3::prelude::*;

#[pymodule]
fn _native(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add("__version__", env!("CARGO_PKG_VERSION"))?;
    module.add_class::<codec::Codec>()?;
    module.add_class::<endpoint::Endpoint>()?;
    module.add_class::<endpoint::Incoming>()?;
    module.add_class::<connection::Connection>()?;
    module.add_class::<tls::Ticket>()?;
    #[cfg(target_os = "linux")]
    module.add_class::<socket::Traffic>()?;
    Ok(())
}
