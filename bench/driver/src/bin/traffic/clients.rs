//! Clients that each repeat their steps, and wait for the replies to one before they send the next.

use std::cell::Cell;
use std::net::Ipv4Addr;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use lockgate_resp::protocol::reply::ReplyScanner;
use serde::Deserialize;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, stdin};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

/// The bytes of one write, and the number of replies to wait for.
#[derive(Deserialize)]
struct Step(String, u32);

#[derive(Deserialize)]
struct Client {
    port: u16,
    /// Sent once on each connection.
    opening: Vec<Step>,
    steps: Vec<Step>,
    /// The client connects anew for each pass through its steps.
    reconnects: bool,
}

struct Connection(BufReader<TcpStream>, ReplyScanner);

impl Connection {
    async fn open(client: &Client) -> Result<Connection> {
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, client.port)).await?;
        stream.set_nodelay(true)?;
        let mut connection = Connection(BufReader::with_capacity(64 << 10, stream), ReplyScanner::new());
        for step in &client.opening {
            connection.run(step, || ()).await?;
        }
        Ok(connection)
    }

    async fn run(&mut self, Step(commands, replies): &Step, on_reply: impl Fn()) -> Result<()> {
        let Connection(stream, scanner) = self;
        let mut left = *replies;
        stream.write_all(commands.as_bytes()).await?;
        while left > 0 {
            let bytes = stream.fill_buf().await?;
            ensure!(!bytes.is_empty(), "the connection was closed");
            ensure!(!(scanner.is_between_frames() && bytes[0] == b'-'), "an error: {}", bytes.escape_ascii());
            let (used, is_complete) = scanner.scan_one_frame(bytes)?;
            stream.consume(used);
            if is_complete {
                left -= 1;
                on_reply();
            }
        }
        Ok(())
    }
}

async fn repeat(client: Client, reply_count: Rc<Cell<u64>>, warm_count: Rc<Cell<usize>>) -> Result<()> {
    let mut connection = Connection::open(&client).await?;
    for pass in 0_u64.. {
        for step in &client.steps {
            connection.run(step, || reply_count.update(|count| count + 1)).await?;
        }
        warm_count.update(|count| count + usize::from(pass == 1));
        if client.reconnects {
            // Leaves no port in TIME_WAIT.
            connection.0.get_ref().set_zero_linger()?;
            connection = Connection::open(&client).await?;
        }
    }
    Ok(())
}

pub async fn run() -> Result<()> {
    let mut lines = BufReader::new(stdin()).lines();
    let clients: Vec<Client> = serde_json::from_str(&lines.next_line().await?.unwrap_or_default())?;
    let client_count = clients.len();
    let reply_count = Rc::new(Cell::new(0));
    let warm_count = Rc::new(Cell::new(0));
    let mut tasks = JoinSet::new();
    for client in clients {
        tasks.spawn_local(repeat(client, reply_count.clone(), warm_count.clone()));
    }
    let measure = async {
        while warm_count.get() < client_count {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        println!("ready");
        while let Some(line) = lines.next_line().await? {
            let started_at = Instant::now();
            let before = reply_count.get();
            tokio::time::sleep(Duration::from_secs_f64(line.parse()?)).await;
            let replies = reply_count.get() - before;
            let seconds = started_at.elapsed().as_secs_f64();
            println!("{}", serde_json::json!({"replies": replies, "seconds": seconds}));
        }
        Ok(())
    };
    tokio::select! {
        outcome = measure => outcome,
        Some(ended) = tasks.join_next() => bail!("a client has ended: {:?}", ended?),
    }
}
