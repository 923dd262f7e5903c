//! The loads `unary`, `connections` and `idle` of `loads.py`. Every answer is compared with the request.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use rpcnet::{RpcClient, RpcConfig};
use serde_json::{Value, json};
use tokio::{task::JoinSet, time::sleep};

use crate::{Result, usage};

const WARM_UP: Duration = Duration::from_secs(1);

async fn connect(settings: &Value) -> Result<RpcClient> {
    let directory = settings["directory"].as_str().ok_or("no directory")?;
    let host = settings["host"].as_str().ok_or("no host")?;
    let config = RpcConfig::new(format!("{directory}/ca.pem"), format!("{host}:0"));
    Ok(RpcClient::connect(settings["address"].as_str().ok_or("no address")?.parse()?, config).await?)
}

async fn echo(client: &RpcClient, number: u64, size: usize) -> Result<f64> {
    let mut data: Vec<u8> = (0..size).map(|index| (index % 251) as u8).collect();
    data[..8].copy_from_slice(&number.to_be_bytes());
    let began = Instant::now();
    match client.call("echo", data.clone()).await? == data {
        true => Ok(began.elapsed().as_secs_f64()),
        false => Err("the answer is not what was sent".into()),
    }
}

/// What both processes had used at one moment: seconds of processor time, and bytes of memory.
struct Moment(Instant, [(f64, u64); 2]);

impl Moment {
    async fn now(client: &RpcClient) -> Result<Self> {
        let answer = client.call("usage", vec![]).await?;
        let (seconds, bytes) = answer.split_at(8);
        let server = (
            f64::from_be_bytes(seconds.try_into()?),
            u64::from_be_bytes(bytes.try_into()?),
        );
        Ok(Self(Instant::now(), [usage()?, server]))
    }

    /// Prints what was used and done since then, as `Load` in `measure.py`.
    fn report(self, after: Self, count: usize, mut durations: Vec<f64>) {
        durations.sort_by(f64::total_cmp);
        let quantile = |share: f64| durations.get((durations.len() as f64 * share) as usize);
        let side = |index: usize| {
            let ((seconds, bytes), (seconds_before, bytes_before)) = (after.1[index], self.1[index]);
            let growth = bytes as i64 - bytes_before as i64;
            json!({"cpu_seconds": seconds - seconds_before, "rss_bytes": bytes, "rss_growth": growth, "heap_growth": 0})
        };
        let seconds = (after.0 - self.0).as_secs_f64();
        let (client, server) = (side(0), side(1));
        let quantiles = (quantile(0.5), quantile(0.99));
        println!(
            "{}",
            json!({"count": count, "seconds": seconds, "p50": quantiles.0, "p99": quantiles.1, "client": client, "server": server})
        );
    }
}

async fn unary(settings: &Value, size: usize, time: Duration) -> Result<()> {
    let client = Arc::new(connect(settings).await?);
    let (is_measuring, is_over) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
    let mut callers = JoinSet::new();
    for _ in 0..settings["in_flight"].as_u64().ok_or("no in_flight")? {
        let (client, is_measuring, is_over) = (client.clone(), is_measuring.clone(), is_over.clone());
        callers.spawn(async move {
            let (mut durations, mut number) = (vec![], 0);
            while !is_over.load(Relaxed) {
                number += 1;
                let duration = echo(&client, number, size).await?;
                if is_measuring.load(Relaxed) {
                    durations.push(duration);
                }
            }
            Result::Ok(durations)
        });
    }
    sleep(WARM_UP).await;
    let before = Moment::now(&client).await?;
    is_measuring.store(true, Relaxed);
    sleep(time).await;
    is_measuring.store(false, Relaxed);
    let after = Moment::now(&client).await?;
    is_over.store(true, Relaxed);
    let mut durations = vec![];
    while let Some(each) = callers.join_next().await {
        durations.extend(each??);
    }
    before.report(after, durations.len(), durations);
    Ok(())
}

async fn connections(settings: &Value, size: usize, time: Duration) -> Result<()> {
    let watcher = connect(settings).await?;
    let mut before = Moment::now(&watcher).await?;
    let (mut durations, mut is_warm) = (vec![], false);
    while !is_warm || before.0.elapsed() < time {
        if !is_warm && before.0.elapsed() > WARM_UP {
            (before, is_warm) = (Moment::now(&watcher).await?, true);
            durations.clear();
        }
        let began = Instant::now();
        echo(&connect(settings).await?, 0, size).await?;
        durations.push(began.elapsed().as_secs_f64());
    }
    before.report(Moment::now(&watcher).await?, durations.len(), durations);
    Ok(())
}

async fn idle(settings: &Value, size: usize) -> Result<()> {
    let watcher = connect(settings).await?;
    let mut open = vec![];
    for _ in 0..8 {
        open.push(connect(settings).await?); // what the first connections load belongs to none of them
        echo(&open[open.len() - 1], 0, size).await?;
    }
    let before = Moment::now(&watcher).await?;
    let count = settings["in_flight"].as_u64().ok_or("no in_flight")? as usize;
    for _ in 0..count {
        open.push(connect(settings).await?);
        echo(&open[open.len() - 1], 0, size).await?;
    }
    sleep(Duration::from_millis(500)).await;
    before.report(Moment::now(&watcher).await?, count, vec![]);
    Ok(())
}

pub async fn load(settings: &Value) -> Result<()> {
    let size = settings["size"].as_u64().ok_or("no size")? as usize;
    let time = Duration::from_secs_f64(settings["seconds"].as_f64().ok_or("no seconds")?);
    match settings["workload"].as_str() {
        Some("unary") => unary(settings, size, time).await,
        Some("connections") => connections(settings, size, time).await,
        Some("idle") => idle(settings, size).await,
        other => Err(format!("{other:?}: not supported by this peer").into()),
    }
}
