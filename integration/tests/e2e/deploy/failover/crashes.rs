//! What an operator sees of crashes and of resource use, and how often Docker restarts a container.

use std::fs;

use anyhow::{Result, ensure};
use integration::{Lab, eventually, eventually_contains};

use super::service::with_anchors;
use crate::deploy::fleet::Fleet;
use crate::docker::TIMEOUT;

/// `worker` runs out of memory while `/flags/leak` exists. It confirms `/flags/fixed` with `/fixed`.
const STACK: &str = "
services:
  worker:
    <<: *idle
    command:
      - sh
      - -c
      - |
        until sleep 1; test -e /flags/leak; do test -e /flags/fixed && true >/fixed; done
        exec busybox tail /dev/zero
    expose: [80]
    volumes: ['FLAGS:/flags:ro']
    memswap_limit: 20M
    healthcheck: {test: 'true', interval: 1s}
    deploy:
      <<: *quick
      resources: {limits: {memory: 20M}}
      restart_policy: {condition: on-failure, max_attempts: 1}
";

pub(super) fn out_of_memory(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let h1 = lab.host(1);
    let flags = lab.directory().join("flags");
    fs::create_dir(&flags)?;
    let stack = with_anchors(STACK).replace("FLAGS", &flags.to_string_lossy());
    fleet.up(&stack)?.ok()?;
    // The loop needs more than one restart, so the window must apply to the existing container.
    fleet.is_up_to_date(1, &stack.replace("max_attempts: 1", "max_attempts: 1, window: 1s"))?;
    let usage = h1.json(&["stack", "stats"])?;
    let bytes = usage[0]["memory_bytes"].as_u64().unwrap_or(0);
    ensure!(
        usage[0]["memory_limit_bytes"] == 20 << 20 && (1..20 << 20).contains(&bytes),
        "{usage}"
    );
    ensure!(usage[0]["cpu_percent"].is_number(), "{usage}");
    fleet.overlayd(1, &["stack", "stats", "none"])?.explains(1, &["nothing found in stack"])?;

    fs::write(flags.join("leak"), "")?;
    h1.expect_problem_text("last crash: exit 137 (out of memory)", TIMEOUT)?;
    let get = r#"curl -sSf --unix-socket "$OVERLAYD_SOCKET" http://overlayd/metrics"#;
    let metrics = h1.exec(&["sh", "-c", get])?;
    let value = |name: &str| {
        let series = format!(r#"overlayd_container_{name}{{service="shop_worker"}} "#);
        metrics.lines().find_map(|line| line.strip_prefix(&series)?.parse::<u32>().ok())
    };
    ensure!(value("crash_loops") == Some(1) && value("last_exit_code") == Some(137), "{metrics}");
    ensure!(value("crashes_total") >= Some(3) && value("restarts_total") >= Some(2), "{metrics}");
    ensure!(value("oom_kills_total") >= Some(1), "{metrics}");
    fleet.overlayd(1, &["events", "--since", "1h"])?.prints(&["crashed", "exit 137", "oom"])?;

    fs::remove_file(flags.join("leak"))?;
    fs::write(flags.join("fixed"), "")?;
    eventually("the worker has recovered", TIMEOUT, || fleet.exec(1, "worker", "test -e /fixed"))?;
    h1.kill_agent()?;
    h1.start_agent(&[])?;
    let format = "{{truncate .CurrentState 7}} {{.LastCrash}}";
    eventually_contains("the crash is still shown", TIMEOUT, "Running exit 137", || {
        fleet.overlayd(1, &["stack", "ps", "shop", "--format", format])?.ok()
    })?;
    let tasks = h1.json(&["stack", "ps", "shop"])?;
    ensure!(tasks[0]["restarts"].as_u64() >= Some(3), "{tasks}");
    Ok(())
}
