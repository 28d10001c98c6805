//! `overlayd dashboard` in headless Chromium, against a cluster with hostile labels.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Browser, Feature, Host, Job, Lab, Scenario, echo, eventually};
use serde_json::{Value, json};

pub(crate) fn scenarios() -> Vec<Scenario> {
    let scenario =
        Scenario::new("dashboard::a_browser_shows_the_cluster_safely", 3, dashboard).full_tier();
    vec![scenario.needs(&[Feature::OVERLAY, &[Feature::Browser]].concat())]
}

/// Names of nodes, networks, services and endpoints cannot contain markup, but labels can.
const HOSTILE: &str = "\"></code><img src=http://198.51.100.1/x onerror=window.pwned=1><script>window.pwned=1</script>";
const FILE: &str = "\
name: shop
services:
  web: {}
  api: {}
  db:
    x-overlayd: {allow_from: [api]}
    deploy: {labels: {note: 'HOSTILE'}}
  search:
    healthcheck: {test: [CMD, 'true', --password, s3cret]}
  mail:
    healthcheck: {test: [CMD, sh, -c, 'echo pw$$((6*7)); exit 1'], interval: 1s, retries: 1}
networks:
  default: {name: app, labels: {note: 'HOSTILE'}}
";
/// Connects to each `HOST:PORT` once a second.
const CLIENT: &str = "
import contextlib, socket, sys, time
while True:
    for target in sys.argv[1:]:
        with contextlib.suppress(OSError):
            socket.create_connection(tuple(target.split(':')), 1).close()
    time.sleep(1)
";
const TAB: &str = "\u{e004}";
const ENTER: &str = "\u{e007}";
const ESCAPE: &str = "\u{e00c}";
const TIMEOUT: Duration = Duration::from_secs(60);

fn dashboard(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let [h1, h2, h3] = [1, 2, 3].map(|n| lab.host(n));
    h1.apply(&FILE.replace("HOSTILE", HOSTILE))?;
    [h2, h3].iter().try_for_each(|host| host.expect_network("app"))?;
    let label = format!("note={HOSTILE}");
    let start = |host: &Host, name: &str, words: &[&str]| {
        let flags = ["--service", &format!("shop_{name}"), "--label", &label];
        host.run_with("app", &format!("{name}-1"), &flags, words)
    };
    let _db = start(h2, "db", &echo("db-1", &["5432"]))?;
    let _search = start(h2, "search", &echo("search-1", &["9200"]))?;
    let api = start(h3, "api", &echo("api-1", &["80"]))?;
    let mut client = api.command("python3");
    client.args(["-c", CLIENT, "db:5432", "search:9200"]);
    let _client = h3.spawn_command(client)?;
    let _web = start(h1, "web", &["python3", "-c", CLIENT, "api:80", "db:5432"])?;
    let _second =
        h2.run_with("app", "web-2", &["--service", "shop_web"], &["sleep", "infinity"])?;

    let (_server, url) = serve(h1)?;
    let (base, _) = url.split_once('?').context("the URL has a token")?;
    let status = |words: &[&str]| {
        h1.exec(&[&["curl", "-so", "/dev/null", "-w", "%{http_code}"], words].concat())
    };
    ensure!(status(&[base])? == "401" && status(&["-H", "Host: evil.example", &url])? == "403");

    let browser = &Browser::start(h1)?;
    open(browser, &url)?;
    holds(browser, &format!("location.href == '{base}'"))?;
    map_works_by_keyboard(browser)?;
    map_fits_zooms_and_pans(browser)?;
    remedy_covers_all_replicas(browser, h1)?;
    let _mail = start(h2, "mail", &["sleep", "infinity"])?;
    for (page, condition) in [
        ("services?name=shop_mail&output=true", "main.innerText.includes('pw42')"),
        ("services?name=shop_mail", "main.innerText.includes('status 1')"),
        ("hosts", "document.querySelectorAll('.matrix td.good').length == 6"),
        ("networks?name=app", "document.querySelectorAll('.label').length >= 5"),
        ("services?name=shop_search", "document.body.innerText.includes('exec true *** every')"),
        ("services?name=shop_db", "document.body.innerText.includes('<script>window.pwned=1')"),
        ("policies", "main.innerText.includes('service shop_db')"),
        ("events?q=mail", "main.innerText.includes('unhealthy')"),
        ("problems", "main.innerText.includes('shop_mail')"),
    ] {
        open(browser, &format!("{base}{page}"))?;
        holds(browser, condition)?;
        let is_clean = "!window.pwned && !document.querySelector('main :is(img, script)')";
        ensure!(browser.eval(is_clean)? == true, "{page} has injected elements");
        let has_output = browser.eval("document.body.innerHTML.includes('pw42')")?;
        ensure!(has_output == page.ends_with("output=true"), "{page} has a health check's output");
        screenshots(browser, &page.replace(['?', '='], "-"))?;
    }
    stays_on_its_origin(browser, base)?;

    let drop_vxlan = "add table inet ovt; add chain inet ovt in { type filter hook input priority -10; }; \
        add rule inet ovt in udp dport 7948 drop";
    h3.exec(&["nft", drop_vxlan])?;
    open(browser, &format!("{base}services"))?;
    browser.press("/db")?;
    holds(browser, "document.querySelectorAll('tbody tr').length == 1")?;
    h1.stop_agent()?;
    holds(browser, "banner.innerText.includes('the agent is not running')")?;
    screenshots(browser, "agent-down")?;
    h1.start_agent(&[])?;
    holds(browser, "banner.innerText == '' && document.activeElement.value == 'db'")?;

    // A manager has every host's row of the matrix, and a worker only its own.
    let (_worker, worker_url) = serve(h3)?;
    for (host, url, rows) in [(h1, &url, 3), (h3, &worker_url, 1)] {
        eventually("the matrix shows the blocked tunnel", TIMEOUT, || {
            let page = host.exec(&["curl", "-fsS", &url.replace('?', "hosts?")])?;
            ensure!(page.contains("h3 → h2: VXLAN down, agent up"), "{page}");
            ensure!(page.matches("scope=\"row\"").count() == rows, "{page}");
            Ok(())
        })?;
    }

    lab.cut(&[1, 2], &[3])?;
    open(browser, &format!("{base}hosts?q=h3"))?;
    let faults = "document.querySelector('.faults').innerText";
    holds(browser, &format!("['h1 → h3', 'h2 → h3'].every(path => {faults}.includes(path))"))?;
    holds(browser, &format!("!{faults}.includes('h3 → ')"))?;
    lab.heal()
}

/// The denied edge fails while only the replica that probes is allowed, and works after its remedy.
fn remedy_covers_all_replicas(browser: &Browser<'_>, host: &Host) -> Result<()> {
    let edge =
        "document.querySelector('.edge[aria-label=\"shop_web to shop_db, 5432/tcp, denied\"]')";
    let await_panel = |words: &str| {
        eventually(&format!("the diagnosis says {words}"), TIMEOUT, || {
            browser.eval(&format!("{edge}.focus()"))?;
            browser.press(ENTER)?;
            holds(browser, "diagnosis.querySelector('.verdict, .failure')")?;
            let text = browser.eval("diagnosis.innerText")?;
            let text = text.as_str().context("the panel has no text")?;
            ensure!(text.contains(words), "{text}");
            Ok(text.to_owned())
        })
    };
    host.overlayd(&["policy", "allow", "web-1", "db:5432"])?.ok()?;
    let panel = await_panel("web-2 may not reach db-1")?;
    ensure!(panel.contains("Fails at the policy stage"), "{panel}");
    let remedy = panel.lines().find_map(|line| line.strip_prefix("To allow it, run overlayd "));
    host.overlayd(&Vec::from_iter(remedy.context("no remedy")?.split(' ')))?.ok()?;
    await_panel("The connection works")?;
    browser.press(ESCAPE)
}

/// Starts a dashboard, and returns its URL.
fn serve(host: &Host) -> Result<(Job, String)> {
    let mut server = host.spawn(&["dashboard"])?;
    let url = server.until("the URL", TIMEOUT, |text| {
        text.split_inclusive('\n')
            .find(|line| line.starts_with("http://127.0.0.1:"))?
            .strip_suffix('\n')
            .map(str::to_owned)
    })?;
    Ok((server, url))
}

/// Opens a page. Chromium aborts its requests when an address of the host changes, so this may take
/// another attempt.
fn open(browser: &Browser<'_>, url: &str) -> Result<()> {
    let is_complete = "document.querySelector('main h2') != null && ['map.js', '.css'].every(suffix => \
        performance.getEntriesByType('resource').some(it => it.name.endsWith(suffix) && it.responseStatus == 200))";
    eventually("the page loads", TIMEOUT, || {
        browser.call("url", &json!({"url": url}))?;
        ensure!(browser.eval(is_complete)? == true, "{}", browser.eval("document.body.innerText")?);
        Ok(())
    })
}

fn map_works_by_keyboard(browser: &Browser<'_>) -> Result<()> {
    let denied = "shop_web to shop_db, 5432/tcp, denied";
    let edge = |name: &str| format!("document.querySelector('.edge[aria-label=\"{name}\"]')");
    holds(browser, &edge("shop_web to shop_api, 80/tcp, allowed"))?;
    holds(browser, &edge("shop_api to shop_search, 9200/tcp, allowed"))?;
    holds(
        browser,
        &format!("{}.querySelector('text').textContent.includes('denied')", edge(denied)),
    )?;
    let has_focus = format!("document.activeElement.matches('.edge[aria-label=\"{denied}\"]')");
    browser.press("/")?;
    eventually("Tab reaches the denied edge", TIMEOUT, || {
        browser.press(TAB)?;
        ensure!(browser.eval(&has_focus)? == true);
        Ok(())
    })?;
    eventually("why blames the policy", TIMEOUT, || {
        browser.press(ENTER)?;
        holds(browser, "diagnosis.querySelector('.verdict, .failure')")?;
        let text = browser.eval("diagnosis.innerText")?.to_string();
        ensure!(
            text.contains("Fails at the policy stage") && text.contains("web-1 on h1"),
            "{text}"
        );
        Ok(())
    })?;
    // The next refresh removes this mark.
    browser.eval("totals.dataset.mark = 1")?;
    holds(browser, "!totals.dataset.mark")?;
    ensure!(browser.eval(&has_focus)? == true, "the refresh has moved the focus");
    screenshots(browser, "overview")?;
    browser.press("d")?;
    holds(browser, "document.activeElement == panel")?;
    browser.press(ESCAPE)?;
    holds(browser, &format!("panel.hidden && {has_focus}"))
}

fn map_fits_zooms_and_pans(browser: &Browser<'_>) -> Result<()> {
    let fits = "canvas.scrollWidth <= canvas.clientWidth && canvas.scrollHeight <= canvas.clientHeight \
        && document.documentElement.scrollWidth <= innerWidth";
    for width in [390, 1920, 1440] {
        let size = json!({"width": width, "height": 900, "deviceScaleFactor": 1, "mobile": false});
        browser.devtools("Emulation.setDeviceMetricsOverride", &size)?;
        holds(browser, &format!("innerWidth == {width} && {fits}"))?;
    }
    browser.press("++")?;
    browser.eval("canvas.scrollLeft = 0")?;
    let canvas = browser.eval("canvas")?;
    let to = |x: i32| json!({"type": "pointerMove", "origin": canvas, "x": x, "y": 0});
    let [down, up] = ["pointerDown", "pointerUp"].map(|kind| json!({"type": kind, "button": 0}));
    let drag = json!({"type": "pointer", "id": "mouse", "actions": [to(0), down, to(-90), up]});
    browser.call("actions", &json!({"actions": [drag]}))?;
    // The view survives a refresh, and the drag has selected nothing.
    browser.eval("totals.dataset.mark = 1")?;
    holds(
        browser,
        "!totals.dataset.mark && canvas.scrollLeft > 0 && panel.hidden && !location.search",
    )?;
    browser.press("0")?;
    holds(browser, fits)
}

/// Checks all requests and console messages so far.
fn stays_on_its_origin(browser: &Browser<'_>, base: &str) -> Result<()> {
    let mut urls = Vec::new();
    for entry in browser.log("performance")? {
        let event = &serde_json::from_str::<Value>(&entry)?["message"];
        let is_ours =
            event["params"]["documentURL"].as_str().is_some_and(|url| url.starts_with(base));
        if event["method"] == "Network.requestWillBeSent" && is_ours {
            urls.extend(event["params"]["request"]["url"].as_str().map(str::to_owned));
        }
    }
    // Chromium reports the icons of its own form controls as `data:` requests.
    urls.retain(|url| !url.starts_with("data:"));
    ensure!(!urls.is_empty() && urls.iter().all(|url| url.starts_with(base)), "{urls:?}");
    let mut console = browser.log("browser")?;
    // A refresh may fail, and is repeated. Exceptions and violations of the Content Security Policy
    // have other messages.
    console.retain(|line| !line.contains("Failed to load resource"));
    ensure!(console.is_empty(), "{console:?}");
    Ok(())
}

/// Waits until a JavaScript expression is truthy.
fn holds(browser: &Browser<'_>, condition: &str) -> Result<()> {
    eventually(condition, TIMEOUT, || {
        let result = browser.eval(&format!("Boolean({condition}) || document.body.innerText"))?;
        ensure!(result == true, "the page shows: {result}");
        Ok(())
    })
}

/// Saves the window in both themes, if `OVERLAYD_SCREENSHOTS` names a directory.
fn screenshots(browser: &Browser<'_>, name: &str) -> Result<()> {
    let Some(directory) = std::env::var_os("OVERLAYD_SCREENSHOTS") else { return Ok(()) };
    fs::create_dir_all(&directory)?;
    for theme in ["dark", "light"] {
        let media = json!({"features": [{"name": "prefers-color-scheme", "value": theme}]});
        browser.devtools("Emulation.setEmulatedMedia", &media)?;
        let shot = browser.devtools("Page.captureScreenshot", &json!({}))?;
        let png =
            data_encoding::BASE64.decode(shot["data"].as_str().context("no image")?.as_bytes())?;
        fs::write(Path::new(&directory).join(format!("{name}-{theme}.png")), png)?;
    }
    Ok(())
}
