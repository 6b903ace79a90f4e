//! Calls a leader's work so that the future of `lead` is `Send` whenever the work is.
//!
//! The future of an `AsyncFnMut` exists only for lifetimes that its closure outlives. The compiler forgets this relation when it checks
//! whether a task is `Send`, and then refuses every closure that borrows something (rust-lang/rust#139475). The future that the same
//! closure gives as an `AsyncFnOnce` has no such condition, so it is checked instead.

use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};

use crate::lock::Lock;

pub(crate) fn call<'a, T: 'a, W: AsyncFnMut(&Lock) -> T>(work: &'a mut W, lock: &'a Lock) -> impl Future<Output = T> {
    Call::new(Box::pin(work(lock)), |work: W| (call_once(work, lock), PhantomData::<W>))
}

fn call_once<'a, T>(work: impl AsyncFnOnce(&'a Lock) -> T, lock: &'a Lock) -> impl Future<Output = T> {
    work(lock)
}

/// A call of the work by reference. `Twin` is the future of the same call by value, together with the closure.
struct Call<'a, T, Twin> {
    future: Pin<Box<dyn Future<Output = T> + 'a>>,
    twin: PhantomData<fn() -> Twin>,
}

impl<'a, T, Twin> Call<'a, T, Twin> {
    /// `_make_twin` is never called, and only gives the type.
    fn new<W>(future: Pin<Box<dyn Future<Output = T> + 'a>>, _make_twin: impl FnOnce(W) -> Twin) -> Self {
        Call { future, twin: PhantomData }
    }
}

// SAFETY: Both futures run the same body, and so keep the same values over each await. They differ only in that the twin owns the
// closure's captures, which `future` reaches through its exclusive borrow of the closure, and that is `Send` if the closure is.
#[allow(unsafe_code, reason = "stable Rust cannot name the future of an `AsyncFnMut` to bound it")]
unsafe impl<T, Twin: Send> Send for Call<'_, T, Twin> {}

impl<T, Twin> Future for Call<'_, T, Twin> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        self.future.as_mut().poll(context)
    }
}
