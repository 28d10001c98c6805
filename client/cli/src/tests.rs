//! Snapshot tests: runs each command against a mock agent that serves the fixtures.

use std::time::SystemTime;

use api::error::Failure;
use api::testing::{Served, serve};
use api::types::{
    ApplyAnswer, ApplyRequest, Event, FlowHistory, FlowQuery, ProjectState, RemoveRequest,
};
use axum::Json;
use axum::Router;
use axum::http::StatusCode;
use axum::routing::{get, post};

use super::command_line::Cli;
use super::fixtures;
use super::fixtures::policies;
use super::fixtures::transcript::{lines, outcome};
use super::terminal::output::{Io, reader_is_gone, unix_ms};

/// Runs one command line, without the program name, and returns its stdout, stderr and exit code.
async fn overlayd(agent: &Served, line: &str) -> String {
    outcome(crate::command(), &agent.socket, line, crate::Command::failure_code, async |cli, io| {
        cli.command.run(&cli.connection, crate::command, io).await
    })
    .await
}

fn agent() -> Served {
    let status = || async { Json(fixtures::status()) };
    let cluster_status = || async {
        Json(api::types::Status {
            cluster_problems: Some(Default::default()),
            ..fixtures::status()
        })
    };
    let events = lines(&[Event {
        at_unix_ms: 1_795_528_925_120,
        subject: "endpoint".into(),
        name: "app/web".into(),
        action: "attached".into(),
        ..Event::default()
    }]);
    let endpoint = || async { Json(fixtures::endpoints().swap_remove(1)) };
    serve(
        Router::new()
            .route("/v1/status", get(status))
            .route("/v1/status/cluster", get(cluster_status))
            .route("/v1/leave", post(nothing))
            .route("/v1/new-identity", post(nothing))
            .route("/v1/trust-disk", post(nothing))
            .route("/v1/settings", post(nothing))
            .route("/v1/nodes", get(|| async { Json(fixtures::nodes()) }))
            .route(
                "/v1/nodes/{node}",
                axum::routing::delete(|| async { Json(fixtures::removed()) }),
            )
            .route("/v1/joins/{code}/approve", post(|| async { Json(fixtures::pending_join()) }))
            .route("/v1/joins/{code}/reject", post(|| async { Json(fixtures::pending_join()) }))
            .route(
                "/v1/tokens",
                get(|| async { Json(fixtures::tokens()) })
                    .post(|| async { Json(fixtures::minted()) }),
            )
            .route("/v1/tokens/{id}", axum::routing::delete(nothing))
            .route(
                "/v1/networks",
                get(|| async { Json(fixtures::networks()) })
                    .post(|| async { Json(fixtures::networks().swap_remove(1)) }),
            )
            .route(
                "/v1/networks/{network}",
                get(|| async { Json(fixtures::detail()) }).delete(nothing),
            )
            .route("/v1/endpoints", get(|| async { Json(fixtures::endpoints()) }))
            .route("/v1/endpoints/{endpoint}", get(endpoint))
            .route("/v1/projects", get(empty_list))
            .route("/v1/projects/{name}", get(|| async { Json(ProjectState::default()) }))
            .route("/v1/deployments", get(empty_list))
            .route("/v1/apply", post(answer_apply))
            .route("/v1/remove", post(answer_remove))
            .route("/v1/services", get(|| async { Json(fixtures::services()) }))
            .route(
                "/v1/services/{service}",
                get(|| async { Json(fixtures::service_detail()) }).delete(nothing),
            )
            .route("/v1/networks/{network}/isolate", post(nothing))
            .route(
                "/v1/policies",
                get(|| async { Json(policies::policies()) })
                    .post(|| async { Json(policies::policies().swap_remove(1)) }),
            )
            .route("/v1/policies/{policy}", axum::routing::delete(nothing))
            .route("/v1/policies/test", post(|| async { Json(policies::verdict()) }))
            .route("/v1/flows", post(answer_flows))
            .route("/v1/flows/refused", get(|| async { Json(policies::flows()) }))
            .route("/v1/traffic", get(|| async { Json(fixtures::traffic()) }))
            .route("/v1/services/{service}/ps", get(|| async { Json(fixtures::backends()) }))
            .route(
                "/v1/services/{service}/backends/{backend}/drain",
                post(|| async { Json(fixtures::backends().swap_remove(0)) }),
            )
            .route("/v1/services/{service}/move", post(nothing))
            .route("/v1/nodes/{node}/drain", post(nothing))
            .route(
                "/v1/nodes/{node}/promote",
                post(|| async { Json(fixtures::nodes().swap_remove(1)) }),
            )
            .route(
                "/v1/nodes/{node}/demote",
                post(|| async { Json(fixtures::nodes().swap_remove(2)) }),
            )
            .route("/v1/ipam", get(|| async { Json(fixtures::rings()) }))
            .route("/v1/plan", get(|| async { Json(fixtures::plan()) }))
            .route("/v1/verify", post(|| async { Json(fixtures::plan()) }))
            .route("/v1/wait", post(|| async { (StatusCode::SERVICE_UNAVAILABLE, Json(late())) }))
            .route("/v1/events", get(|| async { events })),
    )
}

async fn empty_list() -> Json<serde_json::Value> {
    Json(serde_json::json!([]))
}

async fn answer_apply(Json(request): Json<ApplyRequest>) -> Json<ApplyAnswer> {
    Json(if request.dry_run { fixtures::planned() } else { fixtures::applied() })
}

async fn answer_remove(Json(request): Json<RemoveRequest>) -> Json<ApplyAnswer> {
    // Simulates objects that disappear between the dry run and the removal.
    let mut answer = if request.dry_run { fixtures::planned() } else { fixtures::applied() };
    answer.changes.retain(|change| change.action == "remove" && request.dry_run);
    answer.notices.clear();
    Json(answer)
}

/// Only the query without conditions has flows. They are hours old, so that their printed age does
/// not depend on the test's speed.
async fn answer_flows(Json(query): Json<FlowQuery>) -> Json<FlowHistory> {
    Json(if query == FlowQuery::default() {
        fixtures::flows::history(unix_ms(SystemTime::now()) - 2 * 3_600_000)
    } else {
        FlowHistory::default()
    })
}

async fn nothing() -> Json<serde_json::Value> {
    Json(serde_json::json!({}))
}

fn late() -> Failure {
    Failure {
        code: "timeout".into(),
        message: "not converged after 60 s".into(),
        causes: vec!["h3 is unreachable, last contact 3 h ago".into()],
        hint: Some("leave it out: --reachable".into()),
        ..Failure::default()
    }
}

/// Runs the commands of one golden file, and returns their transcript.
async fn transcript(commands: &[&str]) -> String {
    let agent = agent();
    let mut text = String::new();
    for line in commands {
        text.push_str(&format!("$ overlayd {line}\n{}\n", overlayd(&agent, line).await));
    }
    text
}

#[tokio::test]
async fn lists_and_details_are_golden() {
    insta::assert_snapshot!(
        "answers",
        transcript(&[
            "node ls",
            "node ls -q",
            "node inspect h1",
            "node inspect ccc",
            "node inspect nobody",
            "network ls",
            "network inspect app",
            "endpoint ls",
            "endpoint ls --network app -q",
            "endpoint inspect web",
            "service ls",
            "service ls -q",
            "service inspect shop_web",
            "service ps web",
            "service ps web -q",
            "token ls",
            "ipam status",
            "plan",
            "verify",
            "verify --repair",
            "status",
            "events",
        ])
        .await
    );
}

#[tokio::test]
async fn listings_take_the_filters_and_fields_of_docker() {
    let agent = agent();
    for (line, expected) in [
        ("node ls --format {{.Status}}/{{.ManagerStatus}}", "Ready/Leader Ready/ Down/"),
        ("node ls --format {{if(.Self)}}{{.Hostname}}{{end}}", "h1"),
        ("node list -f role=worker -f name=h1 -f name=H2 --format {{.Hostname}}", "h2"),
        ("node ls -q -f node.label=disk", ""),
        ("network ls -f name=pp --format {{.ID}}/{{.IPv6}}", "mmmmmmmmmmmm/true"),
        ("network ls -f name=^d.$ --no-trunc --format {{.ID|len}}/{{.Scope}}", "26/swarm"),
        ("network ls -f name=^d.$ --no-trunc=true --format {{.ID|len}}", "26"),
        ("network ls -f name=^d.$ --no-trunc --no-trunc=false --format {{.ID|len}}", "12"),
        ("network ls --quiet=1 --no-trunc=False -f dangling=true", ""),
        ("network ls -q -f dangling=true", ""),
        ("service ls -f name=shop_w -f name=db --format {{.Name}}={{.Replicas}}", "shop_web=1/2"),
        ("service ls -q -f label=com.docker.stack.namespace=blog", ""),
        ("node update --availability active h2", "h2"),
    ] {
        let text = overlayd(&agent, line).await;
        let words = Vec::from_iter(text.trim_end_matches("[exit 0]\n").split_whitespace());
        assert_eq!(words.join(" "), expected, "{line}");
    }
}

#[test]
fn flags_of_docker_name_their_equivalents() {
    for (line, advice) in [
        ("service update --image web --env-add=A=1 web", "set `environment`"),
        ("service update -qu root web", "set `user`"),
        ("service update --limit-cpu 2 web", "`deploy.resources.limits`"),
        ("service update web", "required arguments"),
        ("service update --forse web", "similar argument exists: '--force'"),
        ("-H ssh://h1 service inspect -f {{.ID}} web", "--json"),
        ("--context prod service ls", "-H ssh://"),
        ("-c prod service ls", "-H ssh://"),
        ("--config=/etc/ci stack ls", "DOCKER_CONFIG"),
        ("-l debug node ls", "no equivalent"),
        ("node ls --quiet=maybe", "unexpected value"),
        ("node ls -c prod", "unexpected argument"),
        ("node remove h1 h2", "once for each"),
        ("node update --availability pause h1", "no equivalent"),
        ("network create --ipv6 app", "omit it"),
        ("network create --scope local app", "docker network create"),
    ] {
        let error = crate::parse(format!("overlayd {line}").split(' ')).expect_err(line);
        assert_eq!(error.exit_code(), 2, "{line}");
        assert!(error.to_string().contains(advice), "{line}: {error}");
    }
}

#[tokio::test]
async fn changes_are_golden() {
    insta::assert_snapshot!(
        "changes",
        transcript(&[
            "node approve 7q4kx2",
            "node approve 7q4kx2 --role manager --json",
            "node reject 7q4kx2",
            "node promote h2",
            "node demote h3",
            "node rm h3",
            "node leave",
            "node new-identity",
            "node trust-disk",
            "node drain h3",
            "cluster set workers-may=networks=4,services",
            "service drain web web1",
            "service drain web web1 --undo -q",
            "service move db h2",
            "service rm shop_web db",
            "network create app",
            "network create app -q",
            "network create -d overlay --attachable app",
            "network create --attachable=false app",
            "network rm app db",
            "token create",
            "token create -q",
            "token create -q --ttl 1h30m",
            "token revoke tokenid1 tokenid2",
            "wait --converged",
        ])
        .await
    );
}

#[tokio::test]
async fn a_token_that_is_revoked_by_its_secret_is_not_printed() {
    let line = format!("token revoke OVL1-{0}-{0}", "a".repeat(52));
    assert_eq!(overlayd(&agent(), &line).await, "OVL1-…\n[exit 0]\n");
}

#[tokio::test]
async fn policies_are_golden() {
    insta::assert_snapshot!(
        "policies",
        transcript(&[
            "policy ls",
            "policy ls -q",
            "policy allow web db:5432,9187",
            "policy allow web db:5432,9187 -q",
            "policy allow web db:post",
            "policy test cron db 5432",
            "policy test cron db:1,2",
            "policy refused",
            "policy isolate app",
            "policy isolate app --undo",
            "policy rm pppppppp",
        ])
        .await
    );
}

#[tokio::test]
async fn flows_are_golden() {
    insta::assert_snapshot!(
        "flows",
        transcript(&[
            "flows",
            "flows --from web --to db --since 10m --denied",
            "flows --denied --json",
            "flows --since 0s",
            "flows --from=",
        ])
        .await
    );
}

#[tokio::test]
async fn stacks_are_golden() {
    insta::assert_snapshot!(
        "stacks",
        transcript(&[
            "apply -f tests/apply/shop.yaml",
            "apply -f tests/apply/shop.yaml --prune --dry-run",
            "apply -f tests/apply/shop.yaml -q",
            "diff -f tests/apply/shop.yaml",
            "diff -f tests/apply/shop.yaml -q",
            "rm -f tests/apply/shop.yaml",
            "rm -f tests/apply/shop.yaml --dry-run",
            "apply -f tests/apply/wrong.yaml",
            "diff -f tests/apply/wrong.yaml",
            "apply -f tests/apply/none.yaml",
            "apply",
        ])
        .await
    );
}

#[tokio::test]
async fn json_output_is_the_api_response() {
    let agent = agent();
    for (line, answer) in [
        ("node ls --json", serde_json::to_value(fixtures::nodes())),
        ("status --local --json", serde_json::to_value(fixtures::status())),
        ("network inspect app --json", serde_json::to_value(fixtures::detail())),
        ("service ls --json", serde_json::to_value(fixtures::services())),
        ("service inspect web --json", serde_json::to_value(fixtures::service_detail())),
        ("top services --json", serde_json::to_value(fixtures::traffic())),
        ("service ps web --json", serde_json::to_value(fixtures::backends())),
        ("apply -f tests/apply/shop.yaml --json", serde_json::to_value(fixtures::applied())),
        (
            "apply -f tests/apply/shop.yaml --dry-run --json",
            serde_json::to_value(fixtures::planned()),
        ),
        ("ipam status --json", serde_json::to_value(fixtures::rings())),
    ] {
        let text = overlayd(&agent, line).await;
        let json = text.strip_suffix("[exit 0]\n").expect("it succeeds");
        let json = json.split("[stderr]").next().expect("a first part");
        let printed: serde_json::Value = serde_json::from_str(json).expect("JSON");
        assert_eq!(printed, answer.expect("JSON"), "{line}");
    }
}

#[tokio::test]
async fn usage_errors_are_golden() {
    insta::assert_snapshot!(
        "usage",
        transcript(&[
            "nod",
            "node inspect",
            "node approve 7q4kx2 --role king",
            "wait",
            "token create --ttl 5",
            "network create app --subnet 10.0.0.0/33",
            "service drain web",
            "cluster set workers-may=everything",
            "cluster set colour=red",
            "token create --ttl 0s",
            "swarm init",
            "stack deploy -c stack.yml shop",
            "ps -a",
            "service create --name web nginx",
        ])
        .await
    );
}

#[tokio::test]
async fn a_cluster_below_level_6_is_refused_before_any_change() {
    for level in [None, Some(5)] {
        let mut status = fixtures::status();
        status.cluster.as_mut().expect("a member").level = level;
        let respond = move || std::future::ready(Json(status.clone()));
        // Any other request fails with another error.
        let routes = Router::new().route("/v1/status", get(respond));
        let agent = serve(routes.route("/v1/projects", get(empty_list)));
        for line in [
            "apply -f tests/apply/shop.yaml",
            "rm -f tests/apply/shop.yaml",
            "up -f tests/apply/shop.yaml",
            "down -f tests/apply/shop.yaml",
            "service scale web=3",
            "stack rollback shop",
            "secret rm key",
        ] {
            let text = overlayd(&agent, line).await;
            assert!(text.contains("the cluster is below protocol level 6"), "{line}: {text}");
            assert!(text.contains("upgrade every host to 0.5.0"), "{line}: {text}");
            assert!(text.ends_with("[exit 1]\n"), "{line}: {text}");
        }
    }
}

#[tokio::test]
async fn an_agent_of_level_6_gets_no_setting_of_level_7() {
    let agent = agent();
    for line in ["cluster set pool=10.0.0.0/8", "cluster set trusted=none"] {
        let text = overlayd(&agent, line).await;
        assert!(text.contains("which cannot do this"), "{line}: {text}");
    }
}

#[tokio::test]
async fn without_an_agent_every_command_says_how_to_start_one() {
    let gone = agent();
    std::fs::remove_file(&gone.socket).expect("the test's own");
    for line in
        ["status", "status --check", "node ls", "events", "flows --follow", "network create app"]
    {
        let text = overlayd(&gone, line).await;
        assert!(text.contains("the agent is not running"), "{line}: {text}");
        assert!(text.contains("systemctl start overlayd"), "{line}: {text}");
        assert!(text.ends_with("[exit 1]\n"), "{line}: {text}");
    }
}

#[test]
fn completions_know_the_commands() {
    let mut script = Vec::new();
    clap_complete::generate(
        clap_complete::Shell::Bash,
        &mut crate::command(),
        "overlayd",
        &mut script,
    );
    let script = String::from_utf8(script).expect("a script is text");
    assert!(script.contains("approve") && script.contains("--network"));
    crate::command().debug_assert();
}

#[tokio::test]
async fn a_closed_stdout_does_not_hide_a_failed_removal() {
    let agent = agent();
    let socket = format!("--socket={}", agent.socket.display());
    // The agent has no route for an empty name.
    let words = ["overlayd", &socket, "service", "rm", "", "shop_web"];
    let cli = Cli::<crate::Command>::parse_with(crate::command(), words).expect("a command");
    let (_, mut closed) = std::io::pipe().expect("a pipe");
    let mut io = Io { out: &mut closed, err: &mut Vec::new() };
    let result = cli.command.run(&cli.connection, crate::command, &mut io).await;
    let error = result.expect_err("the first name fails");
    assert!(!reader_is_gone(&error), "{error:#}");
}
