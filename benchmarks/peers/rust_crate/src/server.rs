//! An echo server that also reports what it uses.

use rpcnet::{RpcConfig, RpcError, RpcServer};
use serde_json::{Value, json};

use crate::{Result, usage};

pub async fn serve(settings: &Value) -> Result<()> {
    let directory = settings["directory"].as_str().ok_or("no directory")?;
    let host = settings["host"].as_str().ok_or("no host")?;
    let config = RpcConfig::new(format!("{directory}/server.pem"), format!("{host}:0"))
        .with_key_path(format!("{directory}/server.key"));
    let mut server = RpcServer::new(config);
    server.register("echo", |data| async move { Ok(data) }).await;
    server
        .register("usage", |_| async move {
            let (seconds, bytes) = usage().map_err(|error| RpcError::StreamError(error.to_string()))?;
            Ok([seconds.to_be_bytes(), bytes.to_be_bytes()].concat())
        })
        .await;
    let socket = server.bind()?;
    println!("{}", json!({"address": socket.local_addr()?.to_string()}));
    Ok(server.start(socket).await?)
}
