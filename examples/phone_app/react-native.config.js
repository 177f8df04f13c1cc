// Expo mistakes this package for one of its own modules, and would not link it on Android without this entry.
module.exports = {
  dependencies: { "onnxruntime-react-native": { platforms: { android: { sourceDir: "android" } } } },
};
