//! The images of one run.

use std::collections::BTreeMap;

use api::error::Failure;

use super::fleet::Fleet;
use super::output::{Output, all};
use super::prepare::{Input, Sources, UpOptions};
use crate::host::Host;
use crate::model::{Image, Service, World};
use crate::{config, images};

/// The images of the selected services.
pub(super) struct Images {
    by_name: BTreeMap<String, Image>,
}

impl Images {
    /// Finds each distinct image. Of the services that share one, a service that builds it decides.
    pub(super) async fn find(
        services: &[&Service],
        fleet: &Fleet,
        world: &World,
        input: &Input,
        options: &UpOptions,
        output: Output<'_>,
    ) -> Result<Self, Failure> {
        let mut hosts: Vec<_> = fleet.hosts.iter().collect();
        hosts.sort_by_key(|host| host.name != world.local);
        let builders = services.iter().filter(|service| service.has_build);
        let deciding: BTreeMap<_, _> = services
            .iter()
            .chain(builders)
            .map(|service| (service.image.clone(), *service))
            .collect();
        let found =
            deciding.values().map(|service| find_image(service, &hosts, input, options, output));
        let found = all(found).await?;
        Ok(Self { by_name: deciding.into_keys().zip(found).collect() })
    }

    pub(super) fn for_service(&self, service: &Service) -> &Image {
        &self.by_name[&service.image]
    }

    /// Gives `host` the image of a service.
    pub(super) async fn deliver(
        &self,
        service: &Service,
        fleet: &Fleet,
        host: &Host,
        output: Output<'_>,
    ) -> Result<(), Failure> {
        output.explain(&format!("{} on {}: preparing image and files", service.key, host.name));
        let image = self.for_service(service);
        images::deliver(image, fleet.host(&image.source)?, host).await
    }
}

async fn find_image(
    service: &Service,
    hosts: &[&Host],
    input: &Input,
    options: &UpOptions,
    output: Output<'_>,
) -> Result<Image, Failure> {
    let Service { key, image: name, .. } = service;
    let notice = |text: &str| output.notice(text);
    let resolve = || images::resolve(hosts, service, !options.dry_run, &notice);
    let rebuilds =
        service.has_build && (options.build || service.pull_policy.as_deref() == Some("build"));
    let mut found = if rebuilds { None } else { resolve().await? };
    if found.is_none() && options.dry_run {
        notice(&format!("image {name} must be pulled or built; the plan assumes that it is new"));
        return Ok(Image::default());
    }
    if found.is_none() && service.has_build {
        output.explain(&format!("{key}: building {name}"));
        let Sources { compose_flags, stdin, .. } = &input.sources;
        config::build(&hosts[0].shell, &input.stack.project, compose_flags, stdin.as_deref(), key)
            .await?;
        found = resolve().await?;
    }
    found.ok_or_else(|| {
        Failure::new(format!("image {name} of service {key} was not found, so nothing was changed"))
            .hint("check its name and `docker login`, or build or load it on this host")
    })
}
