//! The program's global allocator. Every allocation runs code that is compiled here, so it cannot be in the unoptimized `lockgate` crate.

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
