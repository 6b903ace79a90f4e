//! Generates the permissions in `docs/deploy/permissions.md` from the list.

use super::*;

const START: &str = "<!-- Generated from crates/store/src/permissions/list.rs";
const END: &str = "<!-- End of the generated part. -->";
const LINE_WIDTH: usize = 110;

fn rule_block(user: fn(&Permission) -> Need) -> String {
    let mut lines = vec!["~<lock keys>".to_owned()];
    for rule in usual_rules(user) {
        match lines.last_mut().filter(|line| line.len() + rule.len() < LINE_WIDTH) {
            Some(line) => *line += &format!(" {rule}"),
            None => lines.push(rule.to_owned()),
        }
    }
    format!("```\n{}\n```", lines.join("\n"))
}

fn table_row(permission: &Permission) -> String {
    let rules: Vec<String> = permission.rules.iter().map(|rule| rule.text.replace('|', "\\|")).collect();
    let Permission { url_user, client_user, purpose, cost, .. } = permission;
    let users = match (*url_user != Need::No, *client_user != Need::No) {
        (true, true) => "both",
        (true, false) => "URL",
        (false, _) => "client",
    };
    format!("| `{}` | {users} | {purpose} | {cost} |\n", rules.join(" "))
}

/// The permissions that one user needs so, and the other no more.
fn table(needs: &[Need]) -> String {
    let has_need = |permission: &&Permission| {
        [permission.url_user, permission.client_user].iter().all(|need| *need == Need::No || needs.contains(need))
    };
    let rows: String = PERMISSIONS.iter().filter(has_need).map(table_row).collect();
    format!("| Rules | User | For | Without them |\n|---|---|---|---|\n{rows}")
}

fn generated_part() -> String {
    format!(
        "\nThe URL's user:\n\n{}\n\nA client's user:\n\n{}\n\nAdd these if you use the feature:\n\n{}\n\
         You can leave these out, at a cost:\n\n{}\n",
        rule_block(url_user),
        rule_block(client_user),
        table(&[Need::WithReplicaWait, Need::OnDemand]),
        table(&[Need::Optional])
    )
}

#[test]
fn the_manual_has_the_current_list() {
    let path = tools::source_dir().join("docs/deploy/permissions.md");
    let page = std::fs::read_to_string(&path).unwrap();
    let marker = page.find(START).unwrap();
    let start = marker + page[marker..].find('\n').unwrap() + 1;
    let end = page.find(END).unwrap();
    if std::env::var_os("UPDATE_DOCS").is_some() {
        return std::fs::write(path, [&page[..start], &generated_part(), &page[end..]].concat()).unwrap();
    }
    assert_eq!(page[start..end], generated_part(), "run this test with UPDATE_DOCS=1");
}

#[test]
fn the_users_of_the_sentinel_guide_have_the_current_list() {
    let page = std::fs::read_to_string(tools::source_dir().join("docs/deploy/production.md")).unwrap();
    let assert_has_rules = |name: &str, user: fn(&Permission) -> Need| {
        let line = page.lines().find(|line| line.starts_with(&format!("user {name} "))).unwrap();
        for rule in rules(user, &[Need::Required, Need::Optional]) {
            assert!(line.split(' ').any(|word| word == rule), "the user {name} lacks {rule}");
        }
    };
    assert_has_rules("lockgate", url_user);
    assert_has_rules("app", client_user);
}
