//! The coverage marks of the state on disk.

use crate::cluster::observe::coverage::marks;

marks! {
    Fetched "a node fetched its state",
    OutOfSpace "a transfer lacked room",
    ReaderDropped "a reader was dropped",
    Recovered "a survivor continued alone",
    Adopted "a survivor adopted rows that its log does not lead to",
    Refused "a survivor without a state was refused",
    Restored "a backup was restored",
    Imported "a state in memory was imported",
}
