//! Finds the keys of one page of a list that may be locks. `SCAN` gives their names, and only those that a rule declares or a node knows are
//! read. Where locks are rare among data, the known ones come with the first page, so that nobody waits for the rest of the scan.

use std::cell::{Cell, RefCell};
use std::sync::Arc;

use futures_util::future::{LocalBoxFuture, join_all};
use lockgate_core::detect::KeyScope;
use lockgate_core::domain::{Db, FastMap, FastSet, LockKey, MonotonicTime};
use lockgate_core::group::is_group_marker;
use lockgate_core::value::LockValue;
use lockgate_libraries::detection::DetectionTable;
use lockgate_locks::context::RequestContext;
use lockgate_node::Node;
use lockgate_node::settings::LockKeyRules;
use lockgate_resp::commands::glob::CompiledGlob;
use lockgate_resp::commands::lock_args::LockListArgs;
use lockgate_store::plain::call;
use lockgate_store::reply::Reply;
use lockgate_store::{KeyAccess, KeySelection, LockScanPage, MAX_SCAN_COUNT, ScanRequest, StoreError, scan_count};
use parking_lot::Mutex;

use super::known_locks::{KnownLocks, KnownPage, LockDirectory};
use super::name_access::drop_denied;
use super::outage::{is_outage, read_unless_down};
use lockgate_upstream::call::caller::LinkCaller;

/// The upper bits of a cursor whose first page had all known locks. A cursor stays below 2^53, and no server's own has these bits.
const KNOWN_LOCKS_LISTED: u64 = 0b101_1011 << CURSOR_BITS;
const CURSOR_BITS: u32 = 46;
/// Locks are rare if at most one in this many keys of the first page may be one.
const RARE_LOCK_RATIO: u64 = 10;
/// Later pages use what the nodes have said for this long.
const KNOWN_LOCKS_KEPT_MS: u64 = 1000;

/// For whom keys are read.
pub struct Viewer<'a> {
    pub link: &'a LinkCaller,
    /// Lockgate's own link, in the same database.
    pub service: &'a LinkCaller,
    /// Set for a client, who is shown only the keys that it may read.
    pub client: Option<&'a RequestContext>,
    /// Whether a lock that a node knows is left out if it is denied. Otherwise the list fails.
    pub omits_denied: bool,
}

impl<'a> Viewer<'a> {
    /// The admin server's list stands for all locks, so it omits none.
    pub fn of_request(ctx: &'a RequestContext) -> Self {
        let client = ctx.may_see_data.then_some(ctx);
        Viewer { link: &ctx.client_link, service: &ctx.service_link, client, omits_denied: ctx.may_see_data }
    }

    pub fn of_service(service: &'a LinkCaller) -> Self {
        Viewer { link: service, service, client: None, omits_denied: true }
    }
}

impl KeyAccess for Viewer<'_> {
    fn drop_denied(&self, keys: Vec<LockKey>) -> LocalBoxFuture<'_, Result<Vec<LockKey>, StoreError>> {
        Box::pin(async move { if let Some(ctx) = self.client { drop_denied(ctx, keys).await } else { Ok(keys) } })
    }
}

pub struct LockScanner {
    node: Arc<Node>,
    known_by_db: Mutex<FastMap<Db, (Arc<KnownLocks>, MonotonicTime)>>,
    detection_table: Arc<DetectionTable>,
    directory: Arc<LockDirectory>,
}

impl LockScanner {
    pub fn new(node: Arc<Node>, detection_table: Arc<DetectionTable>, directory: Arc<LockDirectory>) -> Self {
        LockScanner { node, known_by_db: Mutex::default(), detection_table, directory }
    }

    /// Returns the page, and without a scan also why there can be other locks.
    pub async fn read_page(
        &self,
        viewer: &Viewer<'_>,
        db: Db,
        args: &LockListArgs,
    ) -> Result<(LockScanPage, Vec<String>), StoreError> {
        if args.skips_scan {
            self.read_known(viewer, db, args).await
        } else {
            Ok((self.scan(viewer, db, args).await?, Vec::new()))
        }
    }

    async fn read_known(
        &self,
        viewer: &Viewer<'_>,
        db: Db,
        args: &LockListArgs,
    ) -> Result<(LockScanPage, Vec<String>), StoreError> {
        if args.cursor == 0 {
            self.forget_ended_finds(viewer.service, db).await;
        }
        let KnownPage { mut keys, next_cursor, mut gaps } =
            self.directory.collect_page(viewer.service, db, args.cursor, scan_count(args) as usize).await;
        keys.retain(matcher(args));
        let rules = self.node.settings.lock_keys.read(LockKeyRules::clone);
        let has_collections = rules.has_fair_rules();
        let select = |key: &LockKey| {
            let is_whole = rules.owner_pointer(&key.name).is_some();
            KeySelection { as_string: true, as_collection: has_collections, is_whole }
        };
        let may_omit = |_: &LockKey| viewer.omits_denied;
        let request = ScanRequest { db, args, select: &select, has_collections, may_omit: &may_omit, access: None };
        // One by one, so that a master that is down costs only its own locks.
        let read = |key| {
            read_unless_down(
                &self.node.clock,
                viewer.link,
                self.node.store.read_locks(viewer.link, &request, vec![key]),
            )
        };
        let mut page = LockScanPage { next_cursor, ..LockScanPage::default() };
        let mut unread_count = 0;
        for result in join_all(viewer.drop_denied(keys).await?.into_iter().map(read)).await {
            match result {
                Err(error) if is_outage(&error) && viewer.link.is_cluster() => unread_count += 1,
                result => append(&mut page, result?),
            }
        }
        gaps.extend((unread_count > 0).then(|| "the locks on a master that is down cannot be read".to_owned()));
        Ok((page, gaps))
    }

    async fn scan(&self, viewer: &Viewer<'_>, db: Db, args: &LockListArgs) -> Result<LockScanPage, StoreError> {
        let known = self.known_locks(viewer.service, db, args.cursor == 0).await;
        let has_listed_known = args.cursor >> CURSOR_BITS << CURSOR_BITS == KNOWN_LOCKS_LISTED;
        let args = &match has_listed_known {
            true => {
                LockListArgs { cursor: args.cursor ^ KNOWN_LOCKS_LISTED, count: Some(MAX_SCAN_COUNT), ..args.clone() }
            }
            false => args.clone(),
        };
        let is_searching = known.unlisted_causes.is_some_and(|causes| !self.directory.unlisted.is_searched(db, causes));
        let rules = self.node.settings.lock_keys.read(LockKeyRules::clone);
        let candidate_count = Cell::new(0);
        let selected = RefCell::new(FastSet::default());
        let select = |key: &LockKey| {
            if has_listed_known && known.keys.contains(key) {
                return KeySelection::default();
            }
            let selection =
                select_key(self.detection_table.key_scope(&rules, db, &key.name), known.may_contain(key), &rules);
            candidate_count.update(|count| count + u64::from(selection.as_string));
            if known.keys.contains(key) {
                selected.borrow_mut().insert(key.clone());
            }
            KeySelection {
                as_string: selection.as_string || known.has_gaps || is_searching,
                is_whole: rules.owner_pointer(&key.name).is_some(),
                ..selection
            }
        };
        let may_omit = |key: &LockKey| viewer.omits_denied || !known.keys.contains(key);
        let has_collections = rules.has_fair_rules();
        let request =
            ScanRequest { db, args, select: &select, has_collections, may_omit: &may_omit, access: Some(viewer) };
        let mut page = self.node.store.list_locks(viewer.link, &request).await?;
        if is_searching && args.pattern.is_none() {
            let is_native = |value: &[u8]| LockValue::parse(value).is_some() || is_group_marker(value);
            let unknown = page.strings.iter().filter(|(key, held)| is_native(&held.value) && !known.keys.contains(key));
            self.directory.unlisted.record_page(
                db,
                (args.cursor, page.next_cursor),
                unknown.map(|(key, _)| key.clone()),
            );
        }
        let has_flag_room = (1..1 << CURSOR_BITS).contains(&page.next_cursor);
        let are_locks_rare = candidate_count.get() * RARE_LOCK_RATIO <= scan_count(args);
        let lists_known = args.cursor == 0 && has_flag_room && are_locks_rare && known.has_all_names();
        if lists_known {
            let mut missing: Vec<_> = known.keys.difference(&selected.borrow()).cloned().collect();
            missing.retain(matcher(args));
            let missing = viewer.drop_denied(missing).await?;
            append(&mut page, self.node.store.read_locks(viewer.link, &request, missing).await?);
        }
        if has_flag_room && (lists_known || has_listed_known) {
            page.next_cursor |= KNOWN_LOCKS_LISTED;
        }
        Ok(page)
    }

    async fn known_locks(&self, service: &LinkCaller, db: Db, is_first_page: bool) -> Arc<KnownLocks> {
        let now = self.node.clock.now();
        self.known_by_db.lock().retain(|_, (_, until)| now < *until);
        if let Some((known, _)) = self.known_by_db.lock().get(&db).filter(|_| !is_first_page) {
            return known.clone();
        }
        self.forget_ended_finds(service, db).await;
        let known = Arc::new(self.directory.collect(service, db).await);
        self.known_by_db.lock().insert(db, (known.clone(), self.node.clock.now().plus_ms(KNOWN_LOCKS_KEPT_MS)));
        known
    }

    /// Drops the locks that a search has found once they are free, before their names can be used for data.
    async fn forget_ended_finds(&self, service: &LinkCaller, db: Db) {
        let found = self.directory.unlisted.found(db);
        let is_gone = async |key: &LockKey| {
            let reply = read_unless_down(&self.node.clock, service, call(service, &[b"EXISTS", &key.name])).await;
            reply.is_ok_and(|reply| reply == Reply::Integer(0))
        };
        let are_gone = join_all(found.iter().map(is_gone)).await;
        let ended: FastSet<&LockKey> =
            found.iter().zip(are_gone).filter_map(|(key, is_gone)| is_gone.then_some(key)).collect();
        self.directory.unlisted.remove(db, |key| ended.contains(key));
    }
}

fn append(page: &mut LockScanPage, more: LockScanPage) {
    page.strings.extend(more.strings);
    page.collections.extend(more.collections);
}

/// Tests a key against `MATCH`.
pub(super) fn matcher(args: &LockListArgs) -> impl Fn(&LockKey) -> bool + use<> {
    let pattern = args.pattern.as_deref().map(CompiledGlob::new);
    move |key| pattern.as_ref().is_none_or(|pattern| pattern.matches(&key.name))
}

/// How a key is read that a node may know as a lock, or not.
fn select_key(scope: KeyScope, is_known: bool, rules: &LockKeyRules) -> KeySelection {
    // Only a node can tell a string of a detected family from data. A profile can do so for a hash or a sorted set.
    KeySelection {
        as_string: is_known || scope.is_declared(),
        as_collection: (is_known || scope.has_library_locks()) && rules.has_fair_rules(),
        is_whole: false,
    }
}
