use lockgate_allocator as _;

fn main() -> std::process::ExitCode {
    lockgate::cli::run()
}
