//! Checks what the manual says about the command line of `rivven-sim`.

use crate::help::Program;

#[test]
fn manual_names_only_commands_and_flags_that_exist() {
    Program::read("rivven-sim", &crate::sim).assert_manual_is_true(60);
}
