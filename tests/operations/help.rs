//! What the subcommands' help lists.

use std::process::{Command, Output};

fn lockgate(line: &str) -> Output {
    Command::new(env!("CARGO_BIN_EXE_lockgate")).args(line.split_whitespace()).output().unwrap()
}

#[test]
fn help_lists_only_the_flags_with_an_effect_and_the_others_are_accepted() {
    let all = ["--config", "--listen", "--admin", "--upstream", "--fair"];
    for (subcommand, expected) in [
        ("", &all[..]),
        ("serve", &all),
        ("config check", &all),
        ("exec", &["--config", "--listen"]),
        ("status", &["--config", "--listen"]),
        ("check", &["--config", "--upstream", "--fair"]),
        ("locks list", &["--config", "--upstream", "--fair"]),
        ("locks history", &["--config", "--listen"]),
        ("audit verify", &[]),
        ("completions", &[]),
    ] {
        let output = lockgate(&format!("{subcommand} {} x --help", all.join(" x ")));
        assert!(output.status.success(), "{subcommand}: {output:?}");
        let help = String::from_utf8(output.stdout).unwrap();
        let listed: Vec<&str> = all.into_iter().filter(|flag| help.contains(&format!("  {flag} <"))).collect();
        assert_eq!(listed, expected, "{help}");
    }
}

#[test]
fn a_configuration_flag_counts_before_between_and_after_subcommands() {
    let flag = "--listen 127.0.0.1:1234";
    for line in [format!("{flag} config dump"), format!("config {flag} dump"), format!("config dump {flag}")] {
        assert!(String::from_utf8_lossy(&lockgate(&line).stdout).contains("127.0.0.1:1234"), "{line}");
    }
}
