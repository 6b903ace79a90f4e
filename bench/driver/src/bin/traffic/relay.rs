//! Adds a delay to each round trip, without limiting the throughput.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::Result;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::mpsc::unbounded_channel;
use tokio::time::{Instant, sleep_until};

const BUFFER_BYTES: usize = 64 << 10;

pub async fn run(port: u16, target: u16, delay_ms: u64) -> Result<()> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind((Ipv4Addr::LOCALHOST, port).into())?;
    let listener = socket.listen(4096)?;
    // The timer rounds up to a millisecond, which adds half of one on average.
    let delay = Duration::from_millis(delay_ms).saturating_sub(Duration::from_micros(500));
    loop {
        tokio::task::spawn_local(relay(listener.accept().await?.0, target, delay));
    }
}

async fn relay(mut client: TcpStream, target: u16, delay: Duration) -> Result<()> {
    let mut server = TcpStream::connect((Ipv4Addr::LOCALHOST, target)).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (mut from_client, mut to_client) = client.split();
    let (from_server, mut to_server) = server.split();
    let (sender, mut receiver) = unbounded_channel();
    let receive = async move {
        let mut buffer = vec![0; BUFFER_BYTES];
        while let count @ 1.. = from_client.read(&mut buffer).await? {
            sender.send((Instant::now() + delay, buffer[..count].to_vec()))?;
        }
        anyhow::Ok(())
    };
    let pass_on = async {
        while let Some((due_at, bytes)) = receiver.recv().await {
            sleep_until(due_at).await;
            to_server.write_all(&bytes).await?;
        }
        Ok(to_server.shutdown().await?)
    };
    let reply = async {
        tokio::io::copy_buf(&mut tokio::io::BufReader::with_capacity(BUFFER_BYTES, from_server), &mut to_client)
            .await?;
        Ok(to_client.shutdown().await?)
    };
    tokio::try_join!(receive, pass_on, reply).map(drop)
}
