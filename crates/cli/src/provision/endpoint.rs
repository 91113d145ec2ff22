//! The gateway and CA that an administrator's command uses.

use std::path::Path;

use anyhow::{Result, bail};
use coffer_client::{Authority, Endpoint};

use crate::provision::bootstrap;
use crate::provision::machines::record::Record;
use crate::ui::args::Global;

pub(crate) fn endpoint(global: &Global, dir: Option<&Path>) -> Result<Endpoint> {
    let (mut server, mut authority) = (global.server.clone(), global.ca.clone());
    if let Some(dir) = dir.filter(|dir| Record::is_in(dir)) {
        server = server.or(Record::load(dir)?.server());
        authority = authority.or_else(|| Some(bootstrap::authority_file(dir)));
    } else if let Some(dir) = dir {
        server = bootstrap::load(dir)?.gateway().map(|gateway| gateway.to_string());
        authority = Some(bootstrap::authority_file(dir));
    }
    let Some(server) = server else {
        bail!("no server specified; pass --server HOST:PORT or set COFFER_SERVER");
    };
    let authority = authority.map_or(Authority::Pinned, Authority::PemFile);
    Ok(Endpoint { server, server_name: global.server_name.clone(), authority })
}
