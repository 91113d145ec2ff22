# A pod whose application sees a Coffer home at /coffer/files. See "Mount in a Kubernetes pod" in docs/mount.md.
#
#   kubectl create secret generic coffer-login --from-file=ca.pem --from-file=password
#
# Replace the images, the server and the user name `app`.
apiVersion: v1
kind: Pod
metadata:
  name: coffer-mount-example
spec:
  automountServiceAccountToken: false
  terminationGracePeriodSeconds: 75
  initContainers:
    # Mode 000 keeps the application from writing to the node's disk while the mount is missing.
    - name: prepare
      image: busybox
      command: [mkdir, -p, -m, "000", /coffer/files]
      volumeMounts:
        - {name: mount, mountPath: /coffer}
    - name: login
      image: coffer
      args: [login, app, --password-file, /login/password]
      securityContext: {runAsUser: 0}
      env: &env
        - {name: COFFER_SERVER, value: "demo-coffer-gateway.coffer.svc:7420"}
        - {name: COFFER_CA, value: /login/ca.pem}
        - {name: XDG_RUNTIME_DIR, value: /session}
        - {name: XDG_STATE_HOME, value: /session/state}
      volumeMounts:
        - {name: login, mountPath: /login, readOnly: true}
        - {name: session, mountPath: /session}
    - name: mount
      image: coffer
      restartPolicy: Always
      args: [mount, /coffer/files, --allow-other, --owners, --password-file, /login/password]
      securityContext: {privileged: true, runAsUser: 0}
      env: *env
      resources:
        limits: {memory: 768Mi}
      volumeMounts:
        - {name: login, mountPath: /login, readOnly: true}
        - {name: session, mountPath: /session}
        - {name: mount, mountPath: /coffer, mountPropagation: Bidirectional}
    # Waits for the mount, and gives its root to the application's user.
    - name: wait
      image: busybox
      command: [sh, -c, "until test -d /coffer/files/.coffer-at; do sleep 1; done; chown 1000:1000 /coffer/files"]
      volumeMounts:
        - {name: mount, mountPath: /coffer, mountPropagation: HostToContainer}
  containers:
    - name: app
      image: busybox
      command: [sh, -c, "trap exit TERM; while date >> /coffer/files/log; do sleep 60 & wait; done"]
      securityContext: {runAsUser: 1000, runAsGroup: 1000, allowPrivilegeEscalation: false}
      volumeMounts:
        - {name: mount, mountPath: /coffer, mountPropagation: HostToContainer}
  volumes:
    - {name: mount, emptyDir: {}}
    - {name: session, emptyDir: {medium: Memory}}
    - {name: login, secret: {secretName: coffer-login, defaultMode: 0400}}
