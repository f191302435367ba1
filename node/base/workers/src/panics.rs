//! Ends the process when any of its tasks or threads panics, also one that no supervisor has started.
//!
//! The exception is code that handles the input of one client. If a panic there ended the process, a client that knows
//! a bug in a parser could stop one node after the other. Such code runs inside `contain_panics`.

use std::io::{self, Write};

tokio::task_local! {
    static CONTAINED: ();
}

/// From now on, a panic anywhere in this process calls [`end_process`], unless it is contained.
pub fn end_process_on_panic() {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print(panic);
        if CONTAINED.try_with(|()| ()).is_err() {
            end_process(&format!("a task panicked: {}", panic.payload_as_str().unwrap_or("no message")));
        }
    }));
}

/// A panic in `work` unwinds as usual, and the caller deals with it. This does not extend to tasks that `work` spawns.
pub fn contain_panics<Work: Future>(work: Work) -> impl Future<Output = Work::Output> {
    CONTAINED.scope((), work)
}

/// Like `contain_panics`, for code that blocks.
pub fn contain_blocking_panics<T>(work: impl FnOnce() -> T) -> T {
    CONTAINED.sync_scope((), work)
}

/// The panic handler of a node: prints `message` and ends the process, so that the service manager starts it again. A
/// node that continued without the worker would report that it is ready, and not do its work.
pub fn end_process(message: &str) {
    // `eprintln` would panic if the standard error is closed.
    let _ = writeln!(io::stderr(), "error: {message}. This is a bug in Meridian. The process ends now.");
    // `exit` would run the destructors of RocksDB while other threads still use it.
    std::process::abort();
}
