//! Makes the standard library follow the seed of a [`Simulation`], also inside dependencies.
//!
//! ```
//! use rivven_seeded_std::SeededStd as _;
//! use rivven_sim::application::{Simulation, World};
//!
//! Simulation::new(0).seeds(0..1).seeded_std().run(async |world: World| {
//!     let began = std::time::Instant::now();
//!     tokio::time::sleep(std::time::Duration::from_secs(60)).await;
//!     assert_eq!(began.elapsed(), world.now());
//!     Ok(())
//! });
//! ```
//!
//! | In a run | Follows |
//! |---|---|
//! | `Instant` and `SystemTime`, and crates on top of them, such as chrono | the simulated time, which is the same on all hosts |
//! | the order of `HashMap` and `HashSet`; rand, uuid, and anything else on top of getrandom | the seed |
//!
//! A program that links this crate defines `clock_gettime`, `getrandom` and `syscall` itself, in place of the C library. They call
//! the real ones, except on the threads of a simulation that has opted in. So other tests of the process are not affected. It needs
//! Linux with glibc, and belongs in `[dev-dependencies]` only.
//!
//! `Instant` stands still while a task runs. So a blocking wait with a timeout, such as `recv_timeout`, never times out.
//!
//! A value in a `static` belongs to the process, and not to a run, so it does not follow the seed. Examples are the keys of ahash
//! and the counter of version 7 UUIDs.

#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
compile_error!("rivven-seeded-std needs Linux with glibc; make it a dependency of that target only");

use core::ffi::{CStr, c_int, c_long, c_uint, c_void};
use core::sync::atomic::{AtomicPtr, Ordering};
use core::time::Duration;
use core::{mem, ptr, slice};
use std::cell::{Cell, OnceCell};

use libc::{clockid_t, timespec};
use rivven_sim::application::{Simulation, System};

thread_local! {
    /// Whether `SYSTEM` is set. Unlike that, this has no destructor, so reading it never allocates.
    static IS_SIMULATED: Cell<bool> = const { Cell::new(false) };
    static SYSTEM: OnceCell<System> = const { OnceCell::new() };
}

/// Adds [`seeded_std`](Self::seeded_std) to [`Simulation`].
pub trait SeededStd {
    /// Makes `HashMap`, random numbers and `std::time` follow the seed, in all runs of this simulation.
    #[must_use]
    fn seeded_std(self) -> Self;
}

impl SeededStd for Simulation {
    fn seeded_std(self) -> Simulation {
        self.with_system(|system| {
            SYSTEM.with(|own| drop(own.set(system)));
            IS_SIMULATED.set(true);
        })
    }
}

/// Uses the system of the present thread, if that belongs to a run.
fn simulated<T>(work: impl FnOnce(&System) -> Option<T>) -> Option<T> {
    if !IS_SIMULATED.get() {
        return None;
    }
    SYSTEM.try_with(|system| system.get().and_then(work)).ok().flatten()
}

/// Returns the C library's function of this name.
fn real(name: &CStr, cache: &AtomicPtr<c_void>) -> *mut c_void {
    if cache.load(Ordering::Relaxed).is_null() {
        // SAFETY: the name ends with a zero byte.
        cache.store(unsafe { libc::dlsym(libc::RTLD_NEXT, name.as_ptr()) }, Ordering::Relaxed);
    }
    let function = cache.load(Ordering::Relaxed);
    assert!(!function.is_null(), "rivven-seeded-std needs a C library that is linked dynamically");
    function
}

fn read_clock(system: &System, clock: clockid_t) -> Option<Duration> {
    match clock {
        libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE => Some(system.wall()),
        libc::CLOCK_MONOTONIC
        | libc::CLOCK_MONOTONIC_COARSE
        | libc::CLOCK_MONOTONIC_RAW
        | libc::CLOCK_BOOTTIME => Some(system.elapsed()),
        _ => None,
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: clockid_t, target: *mut timespec) -> c_int {
    type Real = unsafe extern "C" fn(clockid_t, *mut timespec) -> c_int;
    static REAL: AtomicPtr<c_void> = AtomicPtr::new(ptr::null_mut());
    let Some(time) = simulated(|system| read_clock(system, clock)) else {
        // SAFETY: that function has this signature, and the same contract as this one.
        return unsafe { mem::transmute::<*mut c_void, Real>(real(c"clock_gettime", &REAL))(clock, target) };
    };
    let time = timespec { tv_sec: time.as_secs().cast_signed(), tv_nsec: time.subsec_nanos().into() };
    // SAFETY: the caller passes a valid pointer.
    unsafe { target.write(time) };
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(target: *mut c_void, length: usize, flags: c_uint) -> isize {
    // SAFETY: the system call has the same contract as this function.
    unsafe { syscall(libc::SYS_getrandom, target, length, flags as usize, 0, 0, 0) as isize }
}

/// Version 0.2 of the crate getrandom makes the system call itself.
///
/// The C function is variadic. Linux passes such integers like fixed ones, and a system call has at most six.
#[unsafe(no_mangle)]
unsafe extern "C" fn syscall(
    number: c_long,
    a: *mut c_void,
    b: usize,
    c: usize,
    d: usize,
    e: usize,
    f: usize,
) -> c_long {
    type Real = unsafe extern "C" fn(c_long, ...) -> c_long;
    static REAL: AtomicPtr<c_void> = AtomicPtr::new(ptr::null_mut());
    let fill = |system: &System| {
        // SAFETY: the caller of getrandom passes `b` writable bytes, which are initialized here.
        system.fill(unsafe {
            a.cast::<u8>().write_bytes(0, b);
            slice::from_raw_parts_mut(a.cast(), b)
        });
        Some(b as c_long)
    };
    if number == libc::SYS_getrandom
        && !a.is_null()
        && let Some(length) = simulated(fill)
    {
        return length;
    }
    // SAFETY: that function has this signature, and the same contract as this one.
    unsafe { mem::transmute::<*mut c_void, Real>(real(c"syscall", &REAL))(number, a, b, c, d, e, f) }
}
