//! The coverage marks of a damaged store.

use crate::cluster::observe::coverage::marks;

marks! {
    StartedWithDamage "a start continued with damaged records",
    Healed "a scrub and repairs removed damage outside of payloads",
    Quarantined "a store was quarantined",
    Salvaged "a salvage read around lost writes",
    RedbRejected "redb rejected a damaged row",
    RedbRepaired "redb repaired a batch",
    BackedUpWithGaps "a backup accepted gaps",
    Restored "a backup was restored",
    BackupRejected "a damaged backup was rejected",
    DirectoryRefused "a restore refused a used directory",
}
