//! Returns freed memory to the operating system. The allocator releases pages only during later allocations, and a worker that becomes idle
//! after a burst makes none.

// Links the allocator library that defines `mi_collect`.
use libmimalloc_sys as _;

#[allow(unsafe_code, reason = "the binding for it costs another dependency")]
unsafe extern "C" {
    /// Safe to call from any thread at any time; it releases only unused memory.
    safe fn mi_collect(force: bool);
}

/// Returns the memory that this thread has freed to the operating system. Walks all of the thread's pages.
pub fn release_freed_memory() {
    mi_collect(true);
}
