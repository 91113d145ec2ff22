# Envoy as a reverse proxy for the gateways. See docs/proxies.md for the settings.
static_resources:
  listeners:
    - name: coffer
      address:
        socket_address: {address: 0.0.0.0, port_value: 443}
      filter_chains:
        - transport_socket:
            name: envoy.transport_sockets.tls
            typed_config:
              "@type": type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.DownstreamTlsContext
              common_tls_context:
                alpn_protocols: [h2]
                tls_params: {tls_minimum_protocol_version: TLSv1_3, tls_maximum_protocol_version: TLSv1_3}
                tls_certificates:
                  - certificate_chain: {filename: /etc/envoy/coffer/certificate.pem}
                    private_key: {filename: /etc/envoy/coffer/key.pem}
          filters:
            - name: envoy.filters.network.http_connection_manager
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
                stat_prefix: coffer
                codec_type: HTTP2
                use_remote_address: true
                stream_idle_timeout: 3600s
                http_filters:
                  - name: envoy.filters.http.router
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router
                route_config:
                  virtual_hosts:
                    - name: coffer
                      domains: ["*"]
                      routes:
                        - match: {prefix: /}
                          route:
                            cluster: coffer
                            timeout: 0s
                            # Uploads and download links exist in one gateway only.
                            hash_policy: [{connection_properties: {source_ip: true}}]
                            # Only requests that no gateway has received are repeated.
                            retry_policy:
                              retry_on: connect-failure,refused-stream
                              num_retries: 2
                              host_selection_retry_max_attempts: 10
                              retry_host_predicate:
                                - name: envoy.retry_host_predicates.previous_hosts
                                  typed_config:
                                    "@type": type.googleapis.com/envoy.extensions.retry.host.previous_hosts.v3.PreviousHostsPredicate
  clusters:
    - name: coffer
      type: STRICT_DNS
      lb_policy: RING_HASH
      connect_timeout: 3s
      health_checks:
        - {grpc_health_check: {}, interval: 2s, no_traffic_interval: 2s, timeout: 2s, unhealthy_threshold: 2, healthy_threshold: 1}
      # Keep avoiding unhealthy gateways even if they are the majority.
      common_lb_config: {healthy_panic_threshold: {value: 0}}
      typed_extension_protocol_options:
        envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
          "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
          explicit_http_config:
            http2_protocol_options: {}
      transport_socket:
        name: envoy.transport_sockets.tls
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext
          common_tls_context:
            tls_params: {tls_minimum_protocol_version: TLSv1_3, tls_maximum_protocol_version: TLSv1_3}
            validation_context:
              trusted_ca: {filename: /etc/envoy/coffer/ca.pem}
              match_typed_subject_alt_names:
                - san_type: DNS
                  matcher: {exact: files.example.org}
      load_assignment:
        cluster_name: coffer
        endpoints:
          - lb_endpoints:
              - endpoint: {address: {socket_address: {address: one.example.org, port_value: 7420}}}
              - endpoint: {address: {socket_address: {address: two.example.org, port_value: 7420}}}
