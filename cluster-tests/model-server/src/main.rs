//! `tidepool-model-server`: lets agents follow a script instead of a model.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Parser;
use tidepool_model_server::script::Script;
use tidepool_model_server::server::{Behavior, Break, ModelServer};
use tokio::net::TcpListener;

/// Serves the Anthropic Messages, OpenAI Chat Completions and Responses, and Gemini APIs. The model
/// tells its agent to run the commands of a script, one after the other.
#[derive(Debug, Parser)]
#[command(name = "tidepool-model-server")]
struct Arguments {
    /// File with one shell command a line
    script: PathBuf,
    /// Address to listen on
    #[arg(long, default_value = "127.0.0.1:0")]
    listen: SocketAddr,
    /// Shortest time for which the model thinks
    #[arg(long, value_name = "TIME", default_value = "0s", value_parser = humantime::parse_duration)]
    min_latency: Duration,
    /// Longest time for which the model thinks
    #[arg(long, value_name = "TIME", default_value = "0s", value_parser = humantime::parse_duration)]
    max_latency: Duration,
    /// Where to break the connections of the first requests
    #[arg(long, value_enum, value_delimiter = ',')]
    breaks: Vec<Break>,
}

#[tokio::main]
async fn main() -> Result<()> {
    let arguments = Arguments::parse();
    let script = std::fs::read_to_string(&arguments.script)
        .with_context(|| format!("reading {}", arguments.script.display()))?;
    let latency = arguments.min_latency..=arguments.max_latency.max(arguments.min_latency);
    let server = ModelServer::new(Behavior {
        breaks: arguments.breaks.into_iter().map(Some).collect(),
        ..Behavior::new(Script::parse(&script), latency)
    });
    let listener = TcpListener::bind(arguments.listen).await;
    let listener = listener.with_context(|| format!("listening on {}", arguments.listen))?;
    println!("listening on {}", listener.local_addr()?);
    Ok(server.serve(listener).await?)
}
