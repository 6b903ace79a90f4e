//! The `# Lockgate` section of `INFO`: key figures as `name:value` lines.

use std::fmt::Write;

use super::LockService;

impl LockService {
    /// Renders the section, including its title.
    pub fn info_section(&self) -> String {
        let (metrics, health) = (self.metrics(), self.health_report());
        let mut section = String::from("# Lockgate\r\n");
        let mut line = |name: &str, value: &dyn std::fmt::Display| {
            // Writing to a string does not fail.
            let _ = write!(section, "lockgate_{name}:{value}\r\n");
        };
        line("version", &env!("CARGO_PKG_VERSION"));
        line("node", &self.node());
        line("mode", &self.mode().name());
        line("uptime_in_seconds", &(self.now().0 / 1_000_000));
        line("health", &health.status.name());
        line("health_score", &health.score);
        for (number, (server, report)) in self.health_by_server(&health).iter().enumerate() {
            let (state, failures) = (server.state.name(), server.failures);
            let score = format!("health={},health_score={}", report.status.name(), report.score);
            line(&format!("upstream{number}"), &format!("breaker={state},failures={failures},{score}"));
        }
        line("nodes", &metrics.nodes);
        line("active_locks", &metrics.active_locks);
        line("queue_depth", &metrics.queue_depth);
        line("total_requests", &metrics.requests);
        for (end, count) in metrics.outcomes {
            line(&format!("requests_{end}"), &count);
        }
        line("locks_expired", &metrics.expired);
        line("deadlocks", &metrics.deadlocks);
        line("fallbacks", &metrics.fallbacks);
        section
    }
}
