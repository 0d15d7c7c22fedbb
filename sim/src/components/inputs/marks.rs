//! The coverage marks of the input checks.

use crate::cluster::observe::coverage::marks;

marks! {
    NameAccepted "a name was accepted",
    Redacted "a secret was redacted",
    CredentialsRefused "damaged credentials were refused",
    Granted "a restricted client was given a range of keys",
    SettingsAccepted "settings were accepted",
    FrameTooLong "a frame was too long",
    ClientsFull "the restricted clients were at their limit",
    RevocationsFull "the revocations were at their limit",
    DifferenceFound "a replay found a difference",
}
