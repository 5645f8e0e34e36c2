package wire

// Language is a peer's programming language (org.apache.rocketmq.remoting.protocol.LanguageCode). A
// binary header may carry values that have no constant here.
type Language uint8

// Languages, with their codes on the wire.
const (
	LanguageJava Language = iota
	LanguageCPP
	LanguageDotNet
	LanguagePython
	LanguageDelphi
	LanguageErlang
	LanguageRuby
	LanguageOther
	LanguageHTTP
	LanguageGo
	LanguagePHP
	LanguageOMS
	LanguageRust
	LanguageNodeJS
	// LanguageUnknown is any other name in a JSON header. Apache RocketMQ decodes it as null.
	LanguageUnknown Language = 255
)

var languageNames = [...]string{"JAVA", "CPP", "DOTNET", "PYTHON", "DELPHI", "ERLANG", "RUBY", "OTHER", "HTTP", "GO", "PHP",
	"OMS", "RUST", "NODE_JS"}

// String returns the name used in JSON headers, or UNKNOWN.
func (l Language) String() string {
	if int(l) < len(languageNames) {
		return languageNames[l]
	}
	return "UNKNOWN"
}

// languageOf finds a language by its name.
func languageOf(name []byte) Language {
	for i := range languageNames {
		if string(name) == languageNames[i] {
			return Language(i)
		}
	}
	return LanguageUnknown
}
