//! Revocation of the old password after a password change.

use std::fs;

use coffer_chaos::{Cluster, password};
use coffer_crypto::keyring::{KeyringOwner, SealedKeyring};
use coffer_crypto::login::{LoginIdentity, Password, login_finish, login_start};
use coffer_model::bundle::OpProof;
use coffer_model::encoding::decode;
use coffer_model::id::ClusterId;
use coffer_proto::v1 as pb;
use coffer_proto::v1::login_service_client::LoginServiceClient;
use coffer_service::grpc::channel::Channel;

use crate::api::encrypted::{channel, cluster_id};

/// Fetches Alice's encrypted keyring and its owner, which needs no authentication.
async fn copy_of_keyring(gateway: &Channel, cluster: ClusterId) -> (SealedKeyring, KeyringOwner) {
    let request = pb::GetKeyringRequest { name: "alice".to_owned() };
    let response = LoginServiceClient::new(gateway.clone()).get_keyring(request).await.unwrap();
    let response = response.into_inner();
    let proof: OpProof = decode("user record", &response.user_proof).unwrap();
    let principal = proof.verify(&cluster, |_, _| false).unwrap().header.principal;
    (SealedKeyring::decode(&response.keyring).unwrap(), KeyringOwner { cluster, principal })
}

/// Whether a copy of the keyring can be decrypted with this password and a fresh, unauthenticated `StartLogin`.
async fn can_decrypt(
    gateway: &Channel,
    (keyring, owner): &(SealedKeyring, KeyringOwner),
    password: &str,
) -> bool {
    let password = Password::new(password).unwrap();
    let (state, message) = login_start(&password).unwrap();
    let request = pb::StartLoginRequest { name: "alice".to_owned(), message: message.into() };
    let response = LoginServiceClient::new(gateway.clone()).start_login(request).await.unwrap();
    let identity = LoginIdentity { cluster: owner.cluster, name: "alice".parse().unwrap() };
    let finished = login_finish(state, &password, &response.into_inner().message, &identity);
    finished.is_ok_and(|(_, export_key)| keyring.open_with_password(owner, &export_key).is_ok())
}

#[test]
fn old_password_cannot_decrypt_saved_keyring() {
    let cluster = Cluster::start().unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let gateway = runtime.block_on(async { channel(&cluster, &cluster.address) });
    let id = runtime.block_on(cluster_id(&gateway));
    let old_password = password("alice");
    let saved_keyring = runtime.block_on(copy_of_keyring(&gateway, id));
    assert!(
        runtime.block_on(can_decrypt(&gateway, &saved_keyring, &old_password)),
        "before the change"
    );

    let new_password_file = cluster.work_dir().unwrap().join("new-password");
    fs::write(&new_password_file, "another long password\n").unwrap();
    cluster
        .coffer("alice", &["passwd", "--new-password-file", new_password_file.to_str().unwrap()])
        .unwrap();
    assert!(!runtime.block_on(can_decrypt(&gateway, &saved_keyring, &old_password)));
    let current_keyring = runtime.block_on(copy_of_keyring(&gateway, id));
    assert!(!runtime.block_on(can_decrypt(&gateway, &current_keyring, &old_password)));
    assert!(runtime.block_on(can_decrypt(&gateway, &current_keyring, "another long password")));
}
