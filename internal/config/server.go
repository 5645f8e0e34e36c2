package config

// ServerConfig holds the applicable keys of Apache RocketMQ's NettyServerConfig and TLS settings.
type ServerConfig struct {
	ListenPort  int    `key:"listenPort" default:"10911" range:"0..65535" important:"yes" doc:"broker port; listenPort-2 is the VIP port; 0 = any free port and no VIP port"`
	BindAddress string `key:"bindAddress" default:"0.0.0.0" doc:"address to listen on"`

	ServerChannelMaxIdleTimeSeconds int `key:"serverChannelMaxIdleTimeSeconds" default:"120" unit:"s" range:"1..86400" doc:"idle time before a connection is closed"`

	UseTLS        bool   `key:"useTLS" default:"false" only:"false" why:"tls" doc:"use TLS for outgoing connections"`
	TlsServerMode string `key:"tlsServerMode" default:"disabled" values:"disabled|permissive|enforcing" only:"disabled|permissive" why:"tls" doc:"no TLS on Remoting; Apache: permissive"`

	// These are settings of Apache RocketMQ's proxy (ProxyConfig), and apply to the gRPC port.
	TlsCertPath                 string `key:"tlsCertPath" default:"" doc:"PEM certificate chain of the gRPC port; self-signed if empty"`
	TlsKeyPath                  string `key:"tlsKeyPath" default:"" doc:"unencrypted PEM key for tlsCertPath"`
	TlsTestModeEnable           bool   `key:"tlsTestModeEnable" default:"true" doc:"allow a self-signed certificate if tlsCertPath is empty"`
	EnableTopicMessageTypeCheck bool   `key:"enableTopicMessageTypeCheck" default:"true" reload:"yes" doc:"gRPC sends must match the topic's message.type"`
}
