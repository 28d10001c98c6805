//! Python programs that run in the background in a namespace.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Command, Stdio};

use overlay::kernel::netns::Netns;

/// A running program. It is killed when dropped.
pub(crate) struct Python(Child, BufReader<ChildStdout>);

impl Python {
    pub(crate) fn spawn(ns: &Netns, program: &str, args: &[&str]) -> Self {
        let mut python = Command::new("python3");
        python.args(["-c", program]).args(args).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = ns.run(|| python.spawn()).expect("entered").expect("python3 runs");
        let stdout = BufReader::new(child.stdout.take().expect("piped"));
        Self(child, stdout)
    }

    /// Spawns a program, and waits until it prints "ready".
    pub(crate) fn start(ns: &Netns, program: &str, args: &[&str]) -> Self {
        let mut python = Self::spawn(ns, program, args);
        assert_eq!(python.line(), "ready", "{args:?}");
        python
    }

    /// Sends an empty line, and returns the reply.
    pub(crate) fn ask(&mut self) -> String {
        writeln!(self.0.stdin.as_mut().expect("piped")).expect("it reads");
        self.line()
    }

    fn line(&mut self) -> String {
        let mut line = String::new();
        self.1.read_line(&mut line).expect("a line");
        line.trim().to_owned()
    }
}

impl Drop for Python {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
