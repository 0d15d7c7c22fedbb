//! How the current test was started: its environment variables, the command that reruns it, and the directory for its files.
#![expect(clippy::disallowed_methods, reason = "this is where a test meets its environment")]

use core::ops::Range;
use core::panic::Location;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::{env, fs, io, thread};

/// Environment variable that replaces the seeds of a test.
pub(super) const SEED_VARIABLE: &str = "RIVVEN_SEED";
/// Environment variable with the path of a plan to replay.
pub(super) const PLAN_VARIABLE: &str = "RIVVEN_PLAN";

pub(super) struct Invocation {
    /// Name of the test, or of the executable if this is no test.
    pub(super) name: String,
    /// The shell command that runs the test again.
    pub(super) rerun_command: String,
    /// Where plans, logs and timelines are written.
    output_directory: PathBuf,
}

impl Invocation {
    /// Describes the test that runs on the current thread. `caller` is a location in the source file of the test.
    pub(super) fn current(caller: &Location<'_>) -> Invocation {
        let executable = env::current_exe().unwrap_or_default();
        // libtest and nextest give a thread the name of its test. The thread "main" runs no test.
        let test_name = match thread::current().name() {
            Some("main") | None => None,
            Some(thread_name) => Some(thread_name.to_owned()),
        };
        Invocation::new(&executable, test_name, env::var("CARGO_PKG_NAME").ok(), Path::new(caller.file()))
    }

    fn new(
        executable: &Path,
        test_name: Option<String>,
        package: Option<String>,
        source_file: &Path,
    ) -> Invocation {
        let executable_stem = executable.file_stem().unwrap_or_default().to_string_lossy();
        // Cargo names a test executable `TARGET-HASH`.
        let cargo_target = match executable_stem.rsplit_once('-') {
            Some((cargo_target, _hash)) => cargo_target,
            None => &*executable_stem,
        };
        let profile_directory = profile_directory(executable);
        let rerun_command = match (&test_name, profile_directory, package) {
            (Some(test_name), Some(profile_directory), Some(package)) => {
                let profile_flag = profile_flag(profile_directory);
                let target_flag = target_flag(cargo_target, source_file);
                format!(
                    "cargo test -p {package}{profile_flag}{target_flag} -- --include-ignored --exact {}",
                    shell_quote(test_name)
                )
            }
            (Some(test_name), ..) => {
                format!(
                    "{} --include-ignored --exact {}",
                    shell_quote(&executable.to_string_lossy()),
                    shell_quote(test_name)
                )
            }
            (None, ..) => shell_quote(&executable.to_string_lossy()),
        };
        let name = test_name.unwrap_or_else(|| cargo_target.to_owned());
        // Use Cargo's `target` directory if there is one, and the temporary directory otherwise.
        let output_root = profile_directory.and_then(Path::parent).map_or_else(env::temp_dir, Path::to_owned);
        let directory_name = name
            .replace("::", ".")
            .replace(|character: char| !character.is_alphanumeric() && !"._".contains(character), "_");
        Invocation {
            output_directory: output_root.join("rivven-sim").join(cargo_target).join(directory_name),
            name,
            rerun_command,
        }
    }

    /// Writes a file about a run, and returns its path.
    pub(super) fn write_file(&self, file_name: &str, text: &str) -> io::Result<PathBuf> {
        let path = self.output_directory.join(file_name);
        let write_result = fs::create_dir_all(&self.output_directory).and_then(|()| fs::write(&path, text));
        write_result.map_err(|error| {
            io::Error::new(error.kind(), format!("cannot write {}: {error}", path.display()))
        })?;
        Ok(path)
    }
}

/// Returns the directory `target/PROFILE` of an executable that Cargo has built.
///
/// Cargo puts a test into `target/PROFILE/build/PACKAGE/HASH/out`, and an example into `target/PROFILE/examples`.
fn profile_directory(executable: &Path) -> Option<&Path> {
    let directory = executable.parent()?;
    if directory.ends_with("examples") {
        return directory.parent();
    }
    // Skip `out`, `HASH` and `PACKAGE`.
    let build_directory = directory.ancestors().nth(3)?;
    if directory.ends_with("out") && build_directory.ends_with("build") {
        build_directory.parent()
    } else {
        None
    }
}

/// Returns the flag of `cargo test` that selects a profile, with a leading space. It is empty for the default profile.
fn profile_flag(profile_directory: &Path) -> String {
    match &*profile_directory.file_name().unwrap_or_default().to_string_lossy() {
        "debug" => String::new(),
        "release" => " --release".to_owned(),
        profile => format!(" --profile {profile}"),
    }
}

/// Returns the flag that selects a test or example target, with a leading space. It is empty if `source_file` belongs to neither.
///
/// Cargo replaces hyphens with underscores in `cargo_target`, so the flag takes the original name from `source_file`.
fn target_flag(cargo_target: &str, source_file: &Path) -> String {
    let path_components =
        Vec::from_iter(source_file.with_extension("").iter().map(|name| name.to_string_lossy().into_owned()));
    for [directory, name] in path_components.array_windows() {
        if name.replace('-', "_") != cargo_target {
            continue;
        }
        match directory.as_str() {
            "tests" => return format!(" --test {name}"),
            "examples" => return format!(" --example {name}"),
            _ => {}
        }
    }
    String::new()
}

/// Quotes a word for a POSIX shell, unless all of its characters are safe.
pub(super) fn shell_quote(word: &str) -> String {
    let is_safe = word.chars().all(|character| character.is_alphanumeric() || "_-./:".contains(character));
    if is_safe { word.to_owned() } else { format!("'{}'", word.replace('\'', "'\\''")) }
}

/// Returns the seeds that the environment selects.
///
/// # Panics
///
/// If the variable is neither a number nor a range.
pub(super) fn seeds_from_environment() -> Option<Range<u64>> {
    let text = non_empty_variable(SEED_VARIABLE)?.to_string_lossy().into_owned();
    match parse_seeds(text.trim()) {
        Some(seeds) if !seeds.is_empty() => Some(seeds),
        Some(_) | None => {
            panic!("{SEED_VARIABLE} is {text:?}, but must be a seed such as 17, or a range such as 0..1000")
        }
    }
}

/// Returns the value of an environment variable. An empty one counts as not set.
fn non_empty_variable(name: &str) -> Option<OsString> {
    let value = env::var_os(name)?;
    if value.is_empty() { None } else { Some(value) }
}

/// Parses `FIRST..=LAST`, `FIRST..END` or a single seed.
fn parse_seeds(text: &str) -> Option<Range<u64>> {
    if let Some((first, last)) = text.split_once("..=") {
        let first: u64 = first.parse().ok()?;
        let last: u64 = last.parse().ok()?;
        return Some(first..last.checked_add(1)?);
    }
    if let Some((first, end)) = text.split_once("..") {
        return Some(first.parse().ok()?..end.parse().ok()?);
    }
    let seed: u64 = text.parse().ok()?;
    Some(seed..seed.checked_add(1)?)
}

/// Returns the path and the text of the plan that the environment selects.
///
/// # Panics
///
/// If the file cannot be read.
pub(super) fn plan_from_environment() -> Option<(PathBuf, String)> {
    let path = PathBuf::from(non_empty_variable(PLAN_VARIABLE)?);
    let bytes = fs::read(&path).unwrap_or_else(|error| {
        let hint =
            if path.is_relative() { "; a relative path starts in the directory of the package" } else { "" };
        panic!("cannot read {}, which {PLAN_VARIABLE} names: {error}{hint}", path.display())
    });
    Some((path, decode_plan_text(bytes)))
}

/// Decodes UTF-8 or UTF-16. A plan is ASCII, so it is enough to drop the zero bytes and the byte order mark of UTF-16.
fn decode_plan_text(mut bytes: Vec<u8>) -> String {
    // Each byte is dropped on its own, so both byte orders work.
    const BYTE_ORDER_MARK: [u8; 2] = [0xfe, 0xff];
    bytes.retain(|byte| *byte != 0 && !BYTE_ORDER_MARK.contains(byte));
    String::from_utf8_lossy_owned(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_names_the_package_the_profile_and_the_target() {
        for (executable, source_file, flags) in [
            ("/w/target/debug/build/shop/01ab/out/my_test-01ab", "shop/tests/my-test.rs", " --test my-test"),
            (
                "/w/target/release/build/shop/01ab/out/chaos-01ab",
                "tests/chaos/orders.rs",
                " --release --test chaos",
            ),
            (
                "/w/target/full/build/shop/01ab/out/jobs-01ab",
                "examples/jobs.rs",
                " --profile full --example jobs",
            ),
            ("/w/target/debug/build/shop/01ab/out/shop-01ab", "src/tests/orders.rs", ""),
        ] {
            let invocation = Invocation::new(
                Path::new(executable),
                Some("a::b".into()),
                Some("shop".into()),
                Path::new(source_file),
            );
            assert_eq!(
                invocation.rerun_command,
                format!("cargo test -p shop{flags} -- --include-ignored --exact a::b")
            );
            assert!(
                invocation.output_directory.starts_with("/w/target/rivven-sim")
                    && invocation.output_directory.ends_with("a.b")
            );
        }
        let example =
            Invocation::new(Path::new("/w/target/full/examples/jobs"), None, None, Path::new("jobs.rs"));
        assert_eq!(example.output_directory, Path::new("/w/target/rivven-sim/jobs/jobs"));
        let executable = Invocation::new(Path::new("/it's mine/soak"), None, None, Path::new("src/main.rs"));
        assert_eq!(executable.rerun_command, "'/it'\\''s mine/soak'");
    }

    #[test]
    fn plan_may_be_saved_as_utf16() {
        for unit in [u16::to_le_bytes, u16::to_be_bytes] {
            assert_eq!(decode_plan_text("\u{feff}{}\r\n".encode_utf16().flat_map(unit).collect()), "{}\r\n");
        }
    }

    #[test]
    fn seeds_are_a_number_or_a_range() {
        let parsed = ["17", "5..9", "5..=9", "5-9", "..9"].map(parse_seeds);
        assert_eq!(parsed, [Some(17..18), Some(5..9), Some(5..10), None, None]);
    }
}
