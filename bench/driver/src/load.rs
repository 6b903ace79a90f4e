//! Clients that acquire and release random keys, as fast as they can or at a fixed rate.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use hdrhistogram::Histogram;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::{LockClient, read_line};

/// How many clients connect at a time.
const CONNECT_BATCH: usize = 50;

#[derive(Clone, Copy, clap::Args)]
pub struct Load {
    #[arg(long)]
    clients: usize,
    #[arg(long)]
    keys: u32,
    #[arg(long)]
    seconds: f64,
    /// Begin this many pairs of acquire and release per second, however long they take.
    #[arg(long)]
    rate: Option<f64>,
    /// How long a lock is held.
    #[arg(long, default_value_t = 0)]
    hold_ms: u64,
}

#[derive(Clone, Copy, Default)]
struct KeyState {
    is_held: bool,
    /// When the last release was sent.
    released_at: Option<Instant>,
}

struct Figures {
    keys: Vec<KeyState>,
    /// From the planned start of an acquire to the reply to its release.
    pair_us: Histogram<u64>,
    /// From sending a release to the grant of a client that was waiting by then.
    hand_over_us: Histogram<u64>,
}

fn record(histogram: &mut Histogram<u64>, time: Duration) {
    histogram.saturating_record(u64::try_from(time.as_micros()).unwrap_or(u64::MAX));
}

fn percentiles(histogram: &Histogram<u64>) -> Value {
    json!([0.5, 0.95, 0.99].map(|quantile| histogram.value_at_quantile(quantile)))
}

/// 1 if all clients were served equally often, and 1/n if only one was.
fn jain_index(counts: &[u64]) -> f64 {
    let sum = counts.iter().sum::<u64>();
    let squares = counts.iter().map(|count| count * count).sum::<u64>();
    (sum * sum) as f64 / (counts.len() as u64 * squares).max(1) as f64
}

impl Load {
    /// Prints a line when all clients have connected, begins when a line arrives, and prints the figures.
    pub async fn run<C: LockClient>(self, addresses: &[String], lease_ms: u64) -> Result<()> {
        let mut clients = Vec::new();
        while clients.len() < self.clients {
            let batch = (0..CONNECT_BATCH.min(self.clients - clients.len())).map(|_| C::connect(addresses, lease_ms));
            clients.extend(try_join_all(batch).await?);
        }
        let new_histogram = || Histogram::new_with_max(3_600_000_000, 3);
        let keys = vec![KeyState::default(); usize::try_from(self.keys)?];
        let figures =
            Rc::new(RefCell::new(Figures { keys, pair_us: new_histogram()?, hand_over_us: new_histogram()? }));
        println!("connected");
        read_line().await?;
        let started_at = Instant::now();
        let tasks =
            clients.into_iter().map(|client| tokio::task::spawn_local(self.drive(client, figures.clone(), started_at)));
        let (counts, _clients): (Vec<u64>, Vec<C>) = try_join_all(tasks).await?.into_iter().collect::<Result<_>>()?;
        let pair_us = figures.borrow().pair_us.clone();
        let hand_over_us = figures.borrow().hand_over_us.clone();
        let figures = json!({
            "pairs": pair_us.len(),
            "seconds": started_at.elapsed().as_secs_f64(),
            "pair_us": percentiles(&pair_us),
            "hand_over_us": percentiles(&hand_over_us),
            "jain": jain_index(&counts),
        });
        println!("{figures}");
        // The caller reads the servers' CPU times, to which disconnecting would add.
        read_line().await.map(drop)
    }

    /// Returns how often the client was granted a lock.
    async fn drive<C: LockClient>(
        self,
        mut client: C,
        figures: Rc<RefCell<Figures>>,
        started_at: Instant,
    ) -> Result<(u64, C)> {
        let ends_at = started_at + Duration::from_secs_f64(self.seconds);
        let mut planned_at = started_at;
        let mut grants = 0;
        loop {
            let mut begun_at = Instant::now();
            if let Some(rate) = self.rate {
                // Poisson arrivals. A late start counts as latency, unless only the timer was late.
                planned_at += Duration::from_secs_f64(-(1.0 - fastrand::f64()).ln() * self.clients as f64 / rate);
                begun_at = if planned_at > begun_at {
                    tokio::time::sleep_until(planned_at.min(ends_at)).await;
                    Instant::now()
                } else {
                    planned_at
                };
            }
            if Instant::now() >= ends_at {
                return Ok((grants, client));
            }
            let key = fastrand::u32(..self.keys);
            let guard = client.acquire(key).await?;
            figures.borrow_mut().on_granted(key, begun_at)?;
            grants += 1;
            if self.hold_ms > 0 {
                tokio::time::sleep(Duration::from_millis(self.hold_ms)).await;
            }
            figures.borrow_mut().keys[key as usize] = KeyState { is_held: false, released_at: Some(Instant::now()) };
            client.release(key, guard).await?;
            record(&mut figures.borrow_mut().pair_us, begun_at.elapsed());
        }
    }
}

impl Figures {
    fn on_granted(&mut self, key: u32, asked_at: Instant) -> Result<()> {
        let state = &mut self.keys[key as usize];
        ensure!(!std::mem::replace(&mut state.is_held, true), "two clients hold lock {key}");
        if let Some(released_at) = state.released_at.filter(|released_at| asked_at < *released_at) {
            record(&mut self.hand_over_us, released_at.elapsed());
        }
        Ok(())
    }
}
