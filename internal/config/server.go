package config

// ServerConfig holds the applicable keys of Apache RocketMQ's NettyServerConfig.
type ServerConfig struct {
	ListenPort  int    `key:"listenPort" default:"10911" range:"0..65535" reload:"yes" important:"yes" traits:"namesrv" doc:"broker port; listenPort-2 is the VIP port; 0 = any free port and no VIP port"`
	BindAddress string `key:"bindAddress" default:"0.0.0.0" guard:"yes" traits:"namesrv|proxy" doc:"address to listen on; auto, the default without a file, is loopback unless a key names other machines"`

	ServerChannelMaxIdleTimeSeconds int `key:"serverChannelMaxIdleTimeSeconds" default:"120" unit:"s" range:"1..86400" traits:"tuning|namesrv|proxy" doc:"idle time before a connection is closed"`
}
