//! Stores what was detected in the hash `lockgate:detected`, so that it outlives the nodes.
//!
//! | Field | Value |
//! |---|---|
//! | `family:<db>:<glob>` | when a lock of the family was last taken, in Unix seconds |
//! | `form:<db>:<glob>` | [`StoredFamily::form_text`]. Format 3 has no such field, and ignores it. |
//! | `forgotten:<db>:<glob>` | when an operator had the family forgotten, in Unix seconds. |
//! | `script:<sha1>` | the index of the token in `ARGV`, and the kind and number of the lease |

use lockgate_core::decimal::parse_decimal;
use lockgate_core::detect::{FamilyChanges, StoredFamily};
use lockgate_core::domain::FastMap;
use lockgate_core::fair::{LockScriptShape, ScriptDigest};
use lockgate_resp::commands::lock_scripts::parse_sha1;

use crate::companion::DETECTED_KEY;
use crate::error::Result;
use crate::plain::call;
use crate::reply::Reply;
use lockgate_upstream::call::caller::LinkCaller;

const FAMILY_FIELD_PREFIX: &[u8] = b"family:";
const FORM_FIELD_PREFIX: &[u8] = b"form:";
const TOMBSTONE_FIELD_PREFIX: &[u8] = b"forgotten:";
const SCRIPT_FIELD_PREFIX: &[u8] = b"script:";

pub type LockScripts = Vec<(ScriptDigest, LockScriptShape)>;

#[derive(Default)]
pub struct Detected {
    pub families: Vec<StoredFamily>,
    pub tombstones: Vec<StoredFamily>,
    pub scripts: LockScripts,
}

/// Fields that cannot be parsed count as absent. `caller` must be in the database of the URL.
pub async fn read_detected(caller: &LinkCaller) -> Result<Detected> {
    let reply = call(caller, &[b"HGETALL", DETECTED_KEY]).await?;
    let mut fields = Vec::new();
    let mut forms = FastMap::default();
    for pair in reply.as_array()?.chunks(2) {
        if let [Reply::Text(field), Reply::Text(value)] = pair {
            fields.push((&field[..], &value[..]));
            forms.extend(field.strip_prefix(FORM_FIELD_PREFIX).map(|name| (name, &value[..])));
        }
    }
    let [families, tombstones] = [FAMILY_FIELD_PREFIX, TOMBSTONE_FIELD_PREFIX].map(|prefix| {
        fields.iter().filter_map(|(field, value)| parse_family(field.strip_prefix(prefix)?, value, &forms)).collect()
    });
    let scripts = fields.iter().filter_map(|(field, value)| parse_script(field, value)).collect();
    Ok(Detected { families, tombstones, scripts })
}

pub async fn write_detected(caller: &LinkCaller, families: &FamilyChanges, scripts: &LockScripts) -> Result<()> {
    let families_written = families.written.iter().flat_map(|family| {
        let [used_at_field, form_field] = family_fields(family);
        [[used_at_field, family.used_at_s.to_string().into()], [form_field, family.form_text()]]
    });
    let scripts_written = scripts.iter().map(|(digest, shape)| {
        let sha1 = digest.map(|byte| format!("{byte:02x}")).concat();
        [[SCRIPT_FIELD_PREFIX, sha1.as_bytes()].concat(), shape.to_words().join(&b' ')]
    });
    let tombstone_field = |family: &StoredFamily| field_of(TOMBSTONE_FIELD_PREFIX, family);
    let tombstones_written =
        families.written_tombstones.iter().map(|family| [tombstone_field(family), family.used_at_s.to_string().into()]);
    let written: Vec<Vec<u8>> = families_written.chain(tombstones_written).chain(scripts_written).flatten().collect();
    let tombstones_deleted = families.deleted_tombstones.iter().map(tombstone_field);
    let deleted: Vec<Vec<u8>> = families.deleted.iter().flat_map(family_fields).chain(tombstones_deleted).collect();
    for (name, args) in [(b"HDEL", deleted), (b"HSET", written)].into_iter().filter(|(_, args)| !args.is_empty()) {
        let command: Vec<&[u8]> = [&name[..], DETECTED_KEY].into_iter().chain(args.iter().map(Vec::as_slice)).collect();
        call(caller, &command).await?;
    }
    Ok(())
}

fn family_fields(family: &StoredFamily) -> [Vec<u8>; 2] {
    [FAMILY_FIELD_PREFIX, FORM_FIELD_PREFIX].map(|prefix| field_of(prefix, family))
}

fn field_of(prefix: &[u8], family: &StoredFamily) -> Vec<u8> {
    [prefix, family.db.to_string().as_bytes(), b":", &family.pattern.glob].concat()
}

fn parse_family(name: &[u8], value: &[u8], forms: &FastMap<&[u8], &[u8]>) -> Option<StoredFamily> {
    let mut parts = name.splitn(2, |byte| *byte == b':');
    let db = parse_decimal(parts.next()?)?.try_into().ok()?;
    Some(StoredFamily::parse(db, parts.next()?, forms.get(name).copied(), parse_decimal(value)?))
}

fn parse_script(field: &[u8], value: &[u8]) -> Option<(ScriptDigest, LockScriptShape)> {
    let words: Vec<&[u8]> = value.split(|byte| *byte == b' ').collect();
    parse_sha1(field.strip_prefix(SCRIPT_FIELD_PREFIX)?).zip(LockScriptShape::from_words(&words))
}
