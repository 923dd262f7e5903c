//! The Rust crate `rpcnet` as a peer of the benchmarks: `rust-peer serve|load <settings as JSON>`, like `program.py`.

use std::{env, error::Error, fs};

mod client;
mod server;

pub type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// The crate recommends jemalloc for its own benchmarks, but only a program can choose the allocator.
#[global_allocator]
static ALLOCATOR: jemallocator::Jemalloc = jemallocator::Jemalloc;

const TICKS_PER_SECOND: f64 = 100.0; // of /proc on Linux
const PAGE_BYTES: u64 = 4096;

/// Returns the processor time in seconds and the resident memory in bytes that this process uses.
pub fn usage() -> Result<(f64, u64)> {
    let stat = fs::read_to_string("/proc/self/stat")?;
    let fields = stat.rsplit_once(')').ok_or("no name in /proc/self/stat")?.1;
    let times = fields.split_whitespace().skip(11).take(2); // user and system
    let ticks: u64 = times
        .map(|ticks| ticks.parse::<u64>())
        .sum::<std::result::Result<_, _>>()?;
    let pages = fs::read_to_string("/proc/self/statm")?;
    let resident: u64 = pages
        .split_whitespace()
        .nth(1)
        .ok_or("no pages in /proc/self/statm")?
        .parse()?;
    Ok((ticks as f64 / TICKS_PER_SECOND, resident * PAGE_BYTES))
}

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Vec<String> = env::args().collect();
    let [_, role, settings] = arguments.as_slice() else {
        return Err("usage: rust-peer serve|load SETTINGS".into());
    };
    let settings = serde_json::from_str(settings)?;
    match role.as_str() {
        "serve" => server::serve(&settings).await,
        "load" => client::load(&settings).await,
        _ => Err(format!("{role}: must be serve or load").into()),
    }
}
