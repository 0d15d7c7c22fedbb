//! The coverage marks of the store.

use crate::cluster::observe::coverage::marks;

marks! {
    WrittenDuringASave "a batch was written while a snapshot was saved",
    MadeInAdvance "a file was created in advance",
    WaitedForAFile "a batch waited for such a file",
    TidiedDuringASave "the log was tidied while a snapshot was saved",
    EndedDuringASave "a process ended while a snapshot was saved",
    EndedDuringTheCreationOfAFile "a process ended while a file was created",
    Kept "the batch in progress was there after the end",
    Lost "the batch in progress was gone after the end",
    FailedSyncs "a sync failed",
}
