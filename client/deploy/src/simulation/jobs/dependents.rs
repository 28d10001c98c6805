//! A Swarm service that names a possible job in `depends_on`.

use serde_json::{Value, json};

use super::{Command, Lab, one_off, with_paused_clock};

fn awaiting(page: &str) -> Value {
    let mut file = one_off(page);
    file["services"]["web"]["depends_on"] = json!(["task"]);
    file
}

#[test]
fn a_server_that_once_completed_delays_only_one_deployment() {
    with_paused_clock(async {
        let mut lab = Lab::new();
        lab.expect(Command::Up, &awaiting("job one"), 1).await;
        let output = lab.expect(Command::Up, &awaiting("two"), 2).await;
        assert!(output.contains("no longer awaited"), "{output}");
        for (page, starts) in [("two", 2), ("three", 3)] {
            let output = lab.expect(Command::Up, &awaiting(page), starts).await;
            assert!(output.contains("web does not wait for task"), "{output}");
        }
    });
}
