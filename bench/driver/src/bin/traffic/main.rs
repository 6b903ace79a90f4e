//! Sends prepared Redis commands on many connections, or stands between two ports as a distant network.

mod clients;
mod relay;

use anyhow::Result;
use clap::Parser;

#[derive(Parser)]
enum Task {
    /// Reads a load as a line of JSON, and warms up. Then, for each further line, runs it for that many seconds and prints its rate.
    Load,
    /// Passes connections on to `target`, and delays their requests.
    Relay { port: u16, target: u16, delay_ms: u64 },
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let work = async {
        match Task::parse() {
            Task::Load => clients::run().await,
            Task::Relay { port, target, delay_ms } => relay::run(port, target, delay_ms).await,
        }
    };
    tokio::task::LocalSet::new().run_until(work).await
}
