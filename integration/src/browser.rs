//! Headless Chromium on a lab host, driven through WebDriver. It is in the host's network
//! namespace, so it reaches only the lab.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::host::Host;
use crate::process::Job;

/// A browser with one window. The lab stops its processes.
pub struct Browser<'a> {
    host: &'a Host,
    session: String,
    _driver: Job,
}

impl<'a> Browser<'a> {
    /// Starts the browser. It needs [`Feature::Browser`](crate::Feature::Browser).
    ///
    /// # Errors
    /// The browser does not start.
    pub fn start(host: &'a Host) -> Result<Self> {
        let mut command = host.command("chromedriver");
        command.arg(format!("--port={PORT}")).env("TMPDIR", host.home());
        let mut driver = host.spawn_command(command)?;
        driver.until("chromedriver listens", Duration::from_secs(60), |text| {
            text.contains("started successfully").then_some(())
        })?;
        let mut args: Vec<_> = FLAGS.split_whitespace().collect();
        // Chromium's sandbox does not support root.
        args.extend(rustix::process::geteuid().is_root().then_some("--no-sandbox"));
        let capabilities = json!({"capabilities": {"alwaysMatch": {
            "goog:chromeOptions": {"args": args},
            "goog:loggingPrefs": {"browser": "ALL", "performance": "ALL"},
        }}});
        let created = post(host, "session", &capabilities)?;
        let session = created["sessionId"].as_str().context("no session")?.to_owned();
        Ok(Self { host, session, _driver: driver })
    }

    /// Sends a WebDriver command, such as `url`, and returns its value.
    ///
    /// # Errors
    /// The command failed.
    pub fn call(&self, command: &str, body: &Value) -> Result<Value> {
        post(self.host, &format!("session/{}/{command}", self.session), body)
    }

    /// Sends a command of the Chrome DevTools Protocol.
    ///
    /// # Errors
    /// The command failed.
    pub fn devtools(&self, command: &str, params: &Value) -> Result<Value> {
        self.call("goog/cdp/execute", &json!({"cmd": command, "params": params}))
    }

    /// Evaluates a JavaScript expression in the page.
    ///
    /// # Errors
    /// The expression threw an exception.
    pub fn eval(&self, expression: &str) -> Result<Value> {
        self.call("execute/sync", &json!({"script": format!("return {expression}"), "args": []}))
    }

    /// Presses and releases each key. WebDriver has private-use characters for keys such as Tab.
    ///
    /// # Errors
    /// The command failed.
    pub fn press(&self, keys: &str) -> Result<()> {
        let stroke = |key| ["keyDown", "keyUp"].map(|kind| json!({"type": kind, "value": key}));
        let actions: Vec<_> = keys.chars().flat_map(stroke).collect();
        let keyboard = json!({"actions": [{"type": "key", "id": "keyboard", "actions": actions}]});
        self.call("actions", &keyboard).map(drop)
    }

    /// Takes the new messages of the log `browser` (the console) or `performance` (DevTools
    /// events).
    ///
    /// # Errors
    /// The command failed.
    pub fn log(&self, name: &str) -> Result<Vec<String>> {
        let entries = self.call("se/log", &json!({"type": name}))?;
        let entries = entries.as_array().context("no list")?.iter();
        Ok(entries.filter_map(|entry| Some(entry["message"].as_str()?.to_owned())).collect())
    }
}

fn post(host: &Host, path: &str, body: &Value) -> Result<Value> {
    let (url, body) = (format!("http://127.0.0.1:{PORT}/{path}"), body.to_string());
    let response = host.exec(&["curl", "-sS", "--max-time", "120", "--data-raw", &body, &url])?;
    let value = serde_json::from_str::<Value>(&response)?["value"].take();
    ensure!(value.get("error").is_none(), "WebDriver {path}: {}", value["message"]);
    Ok(value)
}

const PORT: u16 = 9515;
const FLAGS: &str = "--headless --disable-gpu --disable-quic --no-first-run --disable-background-networking \
    --disable-component-update --disable-sync --disable-dev-shm-usage --no-proxy-server --window-size=1400,900";
