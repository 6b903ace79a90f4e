//! Runs one step of a lease index on its master.

use std::rc::Rc;

use lockgate_core::domain::MonotonicTime;
use lockgate_core::recovery::{ChunkWriter, EncodedChunk, IndexDetail, SlotSet};
use lockgate_store::StoreError;
use lockgate_upstream::cluster::slot::Slot;
use lockgate_upstream::lock_masters::LockMaster;
use lockgate_upstream::router::Router;

use crate::context::RecoveryContext;
use crate::logic::{
    IndexManifest, IndexStep, STORED_CHUNKS_MAX, StepResult, WrittenIndex, first_free_chunk, index_expiry,
};
use crate::storage::{IndexStore, MasterConnection};

/// An index uses at most this fraction of the memory that its master has left without it.
const MEMORY_DIVISOR: u64 = 8;
/// The master is asked for its free memory whenever an index passes a multiple of this size.
const MEMORY_STEP_BYTES: u64 = 32 << 10;
/// An index uses at most a third of the chunk numbers, so that a rewrite always finds a free range before or after the present chunks.
const INDEX_CHUNKS_MAX: usize = STORED_CHUNKS_MAX / 3;

pub(super) struct IndexWrite<'a> {
    pub recovery: &'a RecoveryContext,
    pub router: &'a Rc<Router>,
    pub roster_slot: Option<Slot>,
    pub master: Option<LockMaster>,
    pub is_open: bool,
    pub slots: SlotSet,
    pub detail: IndexDetail,
    /// The released tokens belong to no slot, so one index has all of them.
    pub has_released_tokens: bool,
    pub written: WrittenIndex,
}

fn size_bytes(chunks: &[EncodedChunk]) -> u64 {
    chunks.iter().map(|chunk| chunk.bytes.len() as u64).sum()
}

fn count_keys(chunks: &[EncodedChunk]) -> u64 {
    chunks.iter().map(|chunk| chunk.key_count).sum()
}

/// How many of `chunks` fit.
fn count_fitting(chunks: &[EncodedChunk], room_bytes: u64, count_max: usize) -> usize {
    let mut bytes = 0;
    let fits = |chunk: &&EncodedChunk| {
        bytes += chunk.bytes.len() as u64;
        bytes <= room_bytes
    };
    chunks.iter().take(count_max).take_while(fits).count()
}

impl IndexWrite<'_> {
    pub async fn run(&self, step: IndexStep) -> StepResult {
        let node = self.recovery.peers.own_name();
        let service = self.recovery.roster_caller(self.router);
        let stored = IndexStore { service, roster_slot: self.roster_slot, node: &node };
        let result = match step {
            IndexStep::Rewrite => self.rewrite(&stored).await,
            IndexStep::Append(chunks) => self.append(&stored, &chunks).await,
            IndexStep::ExtendExpiry => self.extend_expiry(&stored).await,
            IndexStep::Verify => self.verify(&stored).await,
        };
        result.unwrap_or_else(|error| {
            tracing::debug!(%error, "could not store the names of this node's leases");
            StepResult::Failed { key_count: 0, has_refused: error.is_permanent_refusal() && !error.is_caused_by_move() }
        })
    }

    fn new_expiry(&self) -> MonotonicTime {
        let leases = &self.recovery.leases;
        index_expiry(leases.lease_totals(), leases.now())
    }

    fn lifetime_ms(&self, until: MonotonicTime) -> u64 {
        (until.micros_since(self.recovery.leases.now()) / 1000).max(1)
    }

    /// The size to which the index may grow, if it is to grow from `from_bytes` to `to_bytes`.
    async fn room_bytes(&self, from_bytes: u64, to_bytes: u64) -> Result<u64, StoreError> {
        let Some(master) =
            self.master.as_ref().filter(|_| from_bytes / MEMORY_STEP_BYTES != to_bytes / MEMORY_STEP_BYTES)
        else {
            return Ok(u64::MAX);
        };
        let free_bytes = MasterConnection::open(master, self.recovery.leases.clone()).await?.free_memory().await?;
        Ok(free_bytes.map_or(u64::MAX, |bytes| (bytes + self.written.bytes) / MEMORY_DIVISOR))
    }

    async fn collect(&self, detail: IndexDetail) -> Vec<EncodedChunk> {
        let leases = &self.recovery.leases;
        let mut index = ChunkWriter::default();
        for ledger in leases.ledgers() {
            let count_before = index.key_count();
            ledger.lock().collect_index_keys(|slot| self.slots.contains(slot), detail, leases.now(), &mut index);
            if index.key_count() > count_before + 1000 {
                tokio::task::yield_now().await;
            }
        }
        if detail == IndexDetail::Handover && self.has_released_tokens {
            let tokens = leases.ledgers().iter().flat_map(|ledger| ledger.lock().encode_released(leases.now()));
            index.push_released(&tokens.collect::<Vec<u8>>());
        }
        index.finish()
    }

    async fn rewrite(&self, stored: &IndexStore<'_>) -> Result<StepResult, StoreError> {
        let before = &self.written.manifest;
        let mut chunks = self.collect(self.detail).await;
        if chunks.is_empty() && before.version == 0 {
            return Ok(StepResult::Written(WrittenIndex::default()));
        }
        if !self.is_open {
            let has_nothing = chunks.is_empty() && before.chunks.is_empty();
            let failed = StepResult::Failed { key_count: count_keys(&chunks), has_refused: false };
            return Ok(if has_nothing { StepResult::Written(self.written.clone()) } else { failed });
        }
        let room_bytes = self.room_bytes(0, size_bytes(&chunks)).await?;
        if self.detail == IndexDetail::Handover && count_fitting(&chunks, room_bytes, INDEX_CHUNKS_MAX) < chunks.len() {
            chunks = self.collect(IndexDetail::AllLeases).await;
        }
        let (chunks, left_out) = chunks.split_at(count_fitting(&chunks, room_bytes, INDEX_CHUNKS_MAX));
        // After a failover, the master can have an earlier version.
        let found = stored.read_manifest().await?;
        if !left_out.is_empty() && found.as_ref() == Some(before) && count_keys(chunks) <= before.key_count {
            let key_count = (count_keys(chunks) + count_keys(left_out)).saturating_sub(before.key_count);
            return Ok(StepResult::Failed { key_count, has_refused: true });
        }
        let mut used = vec![before.chunks.clone()];
        used.extend(found.as_ref().map(|found| found.chunks.clone()).filter(|chunks| *chunks != before.chunks));
        let first =
            Some(first_free_chunk(&used, chunks.len())).filter(|first| first + chunks.len() <= STORED_CHUNKS_MAX);
        let first = first.unwrap_or(0);
        let until = self.new_expiry();
        let manifest = IndexManifest {
            chunks: first..first + chunks.len(),
            key_count: count_keys(chunks),
            version: before.version + 1,
            final_leases: None,
        };
        debug_assert!(manifest.chunks.end <= STORED_CHUNKS_MAX, "a successor would reject the manifest");
        stored.write_chunks(first, chunks, self.lifetime_ms(until)).await?;
        if !chunks.is_empty() {
            stored.write_manifest(&manifest).await?;
        } else if found.is_some() {
            stored.delete_index(0..0).await?;
        }
        for range in used {
            stored.delete_chunks(range.start..range.end.min(manifest.chunks.start)).await?;
            stored.delete_chunks(range.start.max(manifest.chunks.end)..range.end).await?;
        }
        Ok(StepResult::Written(WrittenIndex {
            manifest,
            bytes: size_bytes(chunks),
            until,
            left_out: count_keys(left_out),
        }))
    }

    async fn append(&self, stored: &IndexStore<'_>, chunks: &[EncodedChunk]) -> Result<StepResult, StoreError> {
        let WrittenIndex { manifest: before, bytes, until, .. } = &self.written;
        let room_bytes = self.room_bytes(*bytes, bytes + size_bytes(chunks)).await?.saturating_sub(*bytes);
        let count_max = INDEX_CHUNKS_MAX.saturating_sub(before.chunks.len()).min(STORED_CHUNKS_MAX - before.chunks.end);
        let (chunks, left_out) = chunks.split_at(count_fitting(chunks, room_bytes, count_max));
        if chunks.is_empty() {
            return Ok(StepResult::Failed { key_count: 0, has_refused: true });
        }
        let until = if before.chunks.is_empty() { self.new_expiry() } else { *until };
        let manifest = IndexManifest {
            chunks: before.chunks.start..before.chunks.end + chunks.len(),
            key_count: before.key_count + count_keys(chunks),
            version: before.version + 1,
            final_leases: None,
        };
        debug_assert!(manifest.chunks.end <= STORED_CHUNKS_MAX, "a successor would reject the manifest");
        stored.write_chunks(before.chunks.end, chunks, self.lifetime_ms(until)).await?;
        if !stored.write_manifest(&manifest).await? && !before.chunks.is_empty() {
            return Ok(StepResult::Lost);
        }
        let bytes = bytes + size_bytes(chunks);
        Ok(StepResult::Written(WrittenIndex { manifest, bytes, until, left_out: count_keys(left_out) }))
    }

    async fn extend_expiry(&self, stored: &IndexStore<'_>) -> Result<StepResult, StoreError> {
        let until = self.new_expiry();
        let has_all = stored.extend_chunk_expiry(self.written.manifest.chunks.clone(), self.lifetime_ms(until)).await?;
        Ok(if has_all { StepResult::Written(WrittenIndex { until, ..self.written.clone() }) } else { StepResult::Lost })
    }

    /// A successor deletes the first chunk first, and the entry last.
    async fn verify(&self, stored: &IndexStore<'_>) -> Result<StepResult, StoreError> {
        let manifest = &self.written.manifest;
        let (found, has_first) = tokio::join!(biased; stored.read_manifest(), stored.has_chunk(manifest.chunks.start));
        let is_intact = found?.as_ref() == Some(manifest) && has_first?;
        Ok(if is_intact { StepResult::Written(self.written.clone()) } else { StepResult::Lost })
    }
}
