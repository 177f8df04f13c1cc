"""The protocols whose trained model is split across parties."""

import hansa as hs

JOINT = {"joint_prediction": hs.vertical.JointPrediction, "online_prediction": hs.vertical.OnlinePrediction}
