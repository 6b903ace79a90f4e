//! Drives one lock system with its native asynchronous client, on one thread, and prints what it measured as JSON.

mod etcd;
mod faults;
mod load;
mod postgres;
mod redis_locks;
mod zookeeper;

use anyhow::Result;
use clap::{Parser, Subcommand, ValueEnum};
use tokio::io::{AsyncBufReadExt, BufReader, stdin};

/// One connection or session, which holds its locks for `lease_ms` after it was last heard from.
trait LockClient: Sized + 'static {
    type Guard;

    async fn connect(addresses: &[String], lease_ms: u64) -> Result<Self>;

    /// Waits until the lock is granted.
    async fn acquire(&mut self, key: u32) -> Result<Self::Guard>;

    async fn release(&mut self, key: u32, guard: Self::Guard) -> Result<()>;

    /// Whether this client would be granted the lock at once.
    async fn is_free(&mut self, key: u32) -> Result<bool>;
}

#[derive(Clone, Copy, ValueEnum)]
enum System {
    /// `LOCK.ACQUIRE` with `WAIT`.
    Lockgate,
    /// `SET NX` with retries. Each client uses one of the addresses.
    SetNx,
    /// The same on a majority of the addresses.
    Redlock,
    Postgres,
    Etcd,
    Zookeeper,
}

#[derive(Parser)]
struct Args {
    system: System,
    /// `host:port`, separated by commas.
    addresses: String,
    #[arg(long, default_value_t = 60_000)]
    lease_ms: u64,
    #[command(subcommand)]
    task: Task,
}

#[derive(Subcommand)]
enum Task {
    /// Acquires and releases locks for a while.
    Load(load::Load),
    /// Acquires one lock, prints a line, and keeps the lock until the process is killed.
    Hold,
    /// Acquires new locks until a line with the addresses after a failover arrives, and then counts those that are free.
    Survive,
}

async fn run<C: LockClient>(args: Args) -> Result<()> {
    let addresses = split_addresses(&args.addresses);
    match args.task {
        Task::Load(load) => load.run::<C>(&addresses, args.lease_ms).await,
        Task::Hold => faults::hold::<C>(&addresses, args.lease_ms).await,
        Task::Survive => faults::survive::<C>(&addresses, args.lease_ms).await,
    }
}

async fn read_line() -> Result<String> {
    let mut line = String::new();
    BufReader::new(stdin()).read_line(&mut line).await?;
    Ok(line)
}

fn split_addresses(text: &str) -> Vec<String> {
    text.trim().split(',').map(str::to_owned).collect()
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let args = Args::parse();
    let work = async {
        match args.system {
            System::Lockgate => run::<redis_locks::Lockgate>(args).await,
            System::SetNx => run::<redis_locks::SetNx<false>>(args).await,
            System::Redlock => run::<redis_locks::SetNx<true>>(args).await,
            System::Postgres => run::<postgres::AdvisoryLocks>(args).await,
            System::Etcd => run::<etcd::Session>(args).await,
            System::Zookeeper => run::<zookeeper::Session>(args).await,
        }
    };
    tokio::task::LocalSet::new().run_until(work).await
}
