//! Who is online, what people publish, and messages, for users in gateway custody.

use coffer_client::{
    Inbox, Incoming, Message, Outgoing, PeerEvents, PublishOptions, Published, Silent, Wanted,
};
use coffer_proto::v1 as pb;
use tonic::{Request, Response, Status};

use super::answers::{invalid, kind, remote_path, timestamp_ms, user_name};
use super::{Call, Files, page_size};

fn item(item: Published) -> pb::PublishedItem {
    pb::PublishedItem {
        path: item.path.exact(),
        user: item.user.to_string(),
        kind: kind(item.kind).into(),
        about: item.about,
        bytes: item.bytes,
        files: item.files,
        downloads: item.downloads,
    }
}

fn message(message: Message) -> pb::Message {
    let (content, name, bytes) = match message.content {
        Incoming::Text(text) => (pb::message::Content::Text(text), String::new(), 0),
        Incoming::File { path, name, bytes } => {
            (pb::message::Content::Path(path.exact()), name.as_str().to_owned(), bytes)
        }
    };
    let ms = u64::try_from(message.time_ns / 1_000_000).unwrap_or_default();
    pb::Message {
        from: message.from.to_string(),
        number: message.number,
        time: Some(timestamp_ms(ms)),
        name,
        bytes,
        content: Some(content),
        ..Default::default()
    }
}

impl Files {
    pub(crate) async fn list_peers(
        &self,
        request: Request<pb::ListPeersRequest>,
    ) -> Result<Response<pb::ListPeersResponse>, Status> {
        let call = self.admit(request).await?;
        let page = call.session.peers_page(call.message).await;
        page.map(Response::new).map_err(|error| self.refused(&call.hash, &error))
    }

    pub(crate) async fn watch_peers(
        &self,
        request: Request<pb::WatchPeersRequest>,
    ) -> Result<Response<PeerEvents>, Status> {
        let call = self.admit(request).await?;
        let events = call.session.watch_peers(call.message.messages_only).await;
        Ok(Response::new(events.map_err(|error| self.refused(&call.hash, &error))?))
    }

    pub(crate) async fn publish(
        &self,
        request: Request<pb::PublishRequest>,
    ) -> Result<Response<pb::PublishResponse>, Status> {
        let Call { hash, session, place: _place, message } = self.admit(request).await?;
        let path = remote_path(&message.path)?;
        let names = session.visible_names(&path).await;
        let names = names.map_err(|error| self.refused(&hash, &error))?;
        if message.names_only {
            let path = String::new();
            return Ok(Response::new(pb::PublishResponse { path, names, ..Default::default() }));
        }
        let about = Some(message.about).filter(|about| !about.is_empty());
        let options = PublishOptions { about, ..PublishOptions::default() };
        let published = session.publish(&path, &options, &Silent).await;
        let path = published.map_err(|error| self.refused(&hash, &error))?.exact();
        Ok(Response::new(pb::PublishResponse { path, names, ..Default::default() }))
    }

    pub(crate) async fn unpublish(
        &self,
        request: Request<pb::UnpublishRequest>,
    ) -> Result<Response<pb::UnpublishResponse>, Status> {
        let call = self.admit(request).await?;
        let gone = call.session.unpublish(&call.message.path).await;
        gone.map_err(|error| self.refused(&call.hash, &error))?;
        Ok(Response::new(pb::UnpublishResponse {}))
    }

    pub(crate) async fn search(
        &self,
        request: Request<pb::SearchRequest>,
    ) -> Result<Response<pb::SearchResponse>, Status> {
        let call = self.admit(request).await?;
        let found = call.session.search(&call.message.words).await;
        let mut found = found.map_err(|error| self.refused(&call.hash, &error))?;
        let token = &call.message.page_token;
        found.retain(|item| token.is_empty() || item.path.exact() > *token);
        let size = usize::try_from(page_size(call.message.page_size)).unwrap_or(1);
        let is_last = found.len() <= size;
        found.truncate(size);
        let next = found.last().filter(|_| !is_last).map(|item| item.path.exact());
        let items = found.into_iter().map(item).collect();
        let next_page_token = next.unwrap_or_default();
        Ok(Response::new(pb::SearchResponse { items, next_page_token, ..Default::default() }))
    }

    pub(crate) async fn send_message(
        &self,
        request: Request<pb::SendMessageRequest>,
    ) -> Result<Response<pb::SendMessageResponse>, Status> {
        let call = self.admit(request).await?;
        let to = user_name(&call.message.to)?;
        let number = match &call.message.content {
            Some(pb::send_message_request::Content::Text(text)) => {
                call.session.send(&to, Outgoing::Text(text), &Silent).await
            }
            Some(pb::send_message_request::Content::Path(path)) => {
                let path = remote_path(path)?;
                call.session.send(&to, Outgoing::Stored(&path), &Silent).await
            }
            None => return Err(invalid("ARGUMENT_INVALID", "say what to send: `text` or `path`")),
        };
        let number = number.map_err(|error| self.refused(&call.hash, &error))?;
        Ok(Response::new(pb::SendMessageResponse { number }))
    }

    pub(crate) async fn list_messages(
        &self,
        request: Request<pb::ListMessagesRequest>,
    ) -> Result<Response<pb::ListMessagesResponse>, Status> {
        let call = self.admit(request).await?;
        let wanted = if call.message.all { Wanted::All } else { Wanted::New };
        let inbox = call.session.inbox(&wanted).await;
        let Inbox { messages, unknown, has_more: more, .. } =
            inbox.map_err(|error| self.refused(&call.hash, &error))?;
        let unknown = unknown.into_iter().map(|(name, count)| (name.to_string(), count)).collect();
        let messages = messages.into_iter().map(message).collect();
        Ok(Response::new(pb::ListMessagesResponse {
            messages,
            unknown,
            more,
            ..Default::default()
        }))
    }
}
