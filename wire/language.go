package wire

// Language is a peer's programming language (org.apache.rocketmq.remoting.protocol.LanguageCode). A
// binary header may carry values that have no constant here.
type Language uint8

// The languages that the code refers to, with their codes on the wire. languageNames has all.
const (
	LanguageJava   Language = 0
	LanguageCPP    Language = 1
	LanguageDotNet Language = 2
	LanguageOther  Language = 7
	LanguageHTTP   Language = 8
	LanguageGo     Language = 9
	LanguageRust   Language = 12
	LanguageNodeJS Language = 13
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
