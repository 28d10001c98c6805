//! The actions of a modelled operation, and what they are given.

use super::docker::Docker;
use super::project::File;
use super::state::State;

/// The circumstances of a running operation.
pub(super) struct Call<'a> {
    pub(super) node: &'a str,
    pub(super) input: &'a str,
    pub(super) file: &'a File,
}

/// The output of an action, or its error.
pub(super) type Reply = Result<String, String>;

type Effect<'a> = Box<dyn Fn(&Call<'_>, &mut State) -> Reply + 'a>;

/// One thing that an operation does. A fault can strike each action.
pub(super) struct Action<'a> {
    pub(super) name: &'static str,
    /// The service or the container's short ID, which tells actions of one name apart.
    pub(super) subject: &'a str,
    pub(super) is_write: bool,
    pub(super) reads_input: bool,
    /// Whether it also runs after an earlier action has failed.
    pub(super) is_cleanup: bool,
    pub(super) run: Effect<'a>,
}

impl<'a> Action<'a> {
    pub(super) fn new(
        name: &'static str,
        run: impl Fn(&Call<'_>, &mut State) -> Reply + 'a,
    ) -> Self {
        Self {
            name,
            subject: "",
            is_write: false,
            reads_input: false,
            is_cleanup: false,
            run: Box::new(run),
        }
    }

    pub(super) fn for_service(self, service: &'a str) -> Self {
        Self { subject: service, ..self }
    }

    pub(super) fn for_container(self, id: &'a str) -> Self {
        Self { subject: &id[..12], ..self }
    }
}

/// An action that prints something about its host.
pub(super) fn read<'a>(name: &'static str, print: impl Fn(&Docker) -> Reply + 'a) -> Action<'a> {
    Action::new(name, move |call, state| print(state.docker(call.node)))
}

/// An action that changes its host, and cannot fail by itself.
pub(super) fn write<'a>(name: &'static str, change: impl Fn(&mut Docker) + 'a) -> Action<'a> {
    try_write(name, move |docker| {
        change(docker);
        Ok(())
    })
}

/// An action that changes its host, unless Docker refuses.
pub(super) fn try_write<'a>(
    name: &'static str,
    change: impl Fn(&mut Docker) -> Result<(), String> + 'a,
) -> Action<'a> {
    let action = receive(name, move |call, state| change(state.docker(call.node)));
    Action { reads_input: false, ..action }
}

/// An action that reads the whole input, and then changes its host.
pub(super) fn receive<'a>(
    name: &'static str,
    change: impl Fn(&Call<'_>, &mut State) -> Result<(), String> + 'a,
) -> Action<'a> {
    let action = Action::new(name, move |call, state| change(call, state).map(|()| String::new()));
    Action { is_write: true, reads_input: true, ..action }
}

/// The output of a script that prints one item on each line.
pub(super) fn lines(items: impl IntoIterator<Item = impl ToString>) -> String {
    items.into_iter().map(|item| item.to_string() + "\n").collect()
}
